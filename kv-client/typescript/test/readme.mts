// The README as a new user follows it: its commands install the package, and its blocks are type-checked and run.
//
// KV_CLONE is a git repository with this package in its place, and KV_ENDPOINTS an open cluster.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";
import { connect } from "kv-client";
import { variable } from "./support.mjs";

const CLONE = variable("KV_CLONE");
const [ENDPOINT = ""] = variable("KV_ENDPOINTS").split(",");
const README = readFileSync(join(CLONE, "kv-client/typescript/README.md"), "utf8");
const TSC = join(import.meta.dirname, "../../node_modules/.bin/tsc");

/** What blocks print, by their headings. */
const PRINTED: Record<string, RegExp> = {
    Data: /^booked\n.*seat:7 belonged to user:1\n$/s,
    JSON: /^true\n$/,
    "Ordered keys and pages": /^\[ 10, 9 \]\n\[ 8 \]\n$/,
    "Internal rows": /^2 0\n$/,
    "Adds, guards and TTLs in transactions": /^\[ 'a lamp for 9', '2' \] 3\d{6}\n$/,
    "Counters and ranges": /^5n\n1\n1 true\n$/,
    "List, then watch": /^flag:dark is on\nflag:dark is gone\n$/,
    Elections: /^10.0.0.7:80 true\n$/,
    Consumers: /^order:7 is paid, in attempt 2\n$/,
    "Logging, metrics and tracing": /^get took \d+ ms\n$/m,
    Transactions: /^welcome\n$/,
    Watches: /^color:sky is blue\n$/,
    Leases: /^not registered any more\n$/,
    Locks: /^true \d+n .*worker 7.*\nundefined\n$/s,
    "Deadlines and cancellation": /^CANCELLED NOT_APPLIED\n$/,
    "Keyspaces and tests": /pass 1\n/,
};

function blocks(language: string): { heading: string; code: string }[] {
    return README.split(/^## /m).flatMap((section) =>
        [...section.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\``, "gms"))].map(([, code = ""]) => ({
            heading: section.slice(0, section.indexOf("\n")),
            code: code.replaceAll("127.0.0.1:7001", ENDPOINT),
        })),
    );
}

async function run(cwd: string, program: string, ...given: string[]): Promise<{ stdout: string; stderr: string }> {
    const env = { ...process.env, CLONE, REPOSITORY: pathToFileURL(CLONE).href };
    return await promisify(execFile)(program, given, { cwd, env, timeout: 300_000 });
}

/** The versions of the lock file: a new project would get the newest of the day, and fail by no change of ours. */
function locked(): Record<string, string> {
    const text = readFileSync(join(CLONE, "kv-client/typescript/package-lock.json"), "utf8");
    const packages: Record<string, { version: string }> = JSON.parse(text).packages;
    const direct = Object.entries(packages).filter(([path]) => path.lastIndexOf("node_modules/") === 0);
    return Object.fromEntries(direct.map(([path, { version }]) => [path.replace("node_modules/", ""), version]));
}

async function install(name: string, commands: string | undefined): Promise<string> {
    assert.ok(commands);
    const project = join(CLONE, "..", name);
    mkdirSync(project);
    writeFileSync(join(project, "package.json"), JSON.stringify({ overrides: locked() }));
    await run(project, "bash", "-euc", commands);
    return project;
}

const [ofFolder, ofUrl] = blocks("sh");
const [tenLines] = blocks("js");
const [linked, packed] = await Promise.all([install("linked", ofFolder?.code), install("packed", ofUrl?.code)]);

test("the ten lines lead to a transaction, installed from a folder and from a git URL", async () => {
    await using kv = await connect(ENDPOINT, { timeoutMs: 50_000 });
    for (const project of [linked, packed]) {
        await kv.batch({ operations: [{ delete: "ann" }, { delete: "bob" }] });
        writeFileSync(join(project, "transfer.mjs"), tenLines?.code ?? "");
        assert.deepEqual(await run(project, "node", "transfer.mjs"), { stdout: "ann has 90\n", stderr: "" });
    }
});

test("every block has the right types, and all but that of TLS run", async () => {
    const beginning = `import { connect } from "kv-client";\nawait using kv = await connect("${ENDPOINT}");\n`;
    await run(packed, "npm", "install", "--save-exact", `@opentelemetry/api@${locked()["@opentelemetry/api"]}`);
    const later = blocks("ts");
    for (const [index, { code }] of later.entries()) {
        writeFileSync(join(packed, `block${index}.mts`), beginning + code);
    }
    writeFileSync(join(packed, "ten.mts"), tenLines?.code ?? "");
    writeFileSync(join(packed, "required.cts"), 'import kv = require("kv-client");\nconsole.log(typeof kv.connect);');
    const compilerOptions = { strict: true, target: "es2022", module: "node16", outDir: "out", types: [] };
    writeFileSync(join(packed, "tsconfig.json"), JSON.stringify({ compilerOptions }));
    await run(packed, TSC);

    assert.equal((await run(packed, "node", "out/required.cjs")).stdout, "function\n");
    const runs = later.map(async ({ heading }, index) => {
        if (heading !== "TLS and authentication") {
            const { stdout, stderr } = await run(packed, "node", `out/block${index}.mjs`);
            assert.match(stdout + stderr, PRINTED[heading] ?? assert.fail(`what does "${heading}" print?`));
        }
    });
    await Promise.all(runs);
});
