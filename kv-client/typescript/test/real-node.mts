// One real node, and a client of it, for all tests of the file that imports this module.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname } from "node:path";
import { after, before } from "node:test";
import { type Client, connect } from "kv-client";
import { PATIENT, until, variable } from "./support.mjs";

/** Differs between concurrent runs. */
const HOST = `127.73.${(process.pid >> 8) & 255}.${process.pid & 255}`;
export const ADDRESS = `${HOST}:17001`;

const data = mkdtempSync(`${tmpdir()}/kv-`);
const flags = ["--bootstrap", `--listen=${ADDRESS}`, `--http-listen=${HOST}:17101`, "--memory-budget=512MiB"];
const program = `${dirname(variable("KV_SPEC"))}/kv-node`;
const node = spawn(program, [`--data-dir=${data}`, ...flags], { env: {}, stdio: "ignore" });
const exited = once(node, "exit");
export let kv: Client;

before(async () => {
    const isReady = async (): Promise<boolean> => {
        kv ??= await connect(ADDRESS, PATIENT);
        return (await kv.put("ready", "")) > 0n;
    };
    await until(() => isReady().catch(() => false));
});

after(async () => {
    await kv?.close();
    node.kill("SIGKILL");
    await exited;
    rmSync(data, { recursive: true });
});
