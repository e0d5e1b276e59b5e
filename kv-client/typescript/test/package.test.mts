// The package's version, licence and optional dependency.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { VERSION } from "kv-client";
import { variable } from "./support.mjs";

const require = createRequire(import.meta.url);

test("the version constant and the licence are current", () => {
    assert.equal(VERSION, require("../../package.json").version);
    const licence = readFileSync(`${variable("KV_VECTORS")}/../../../LICENSE`, "utf8");
    assert.equal(readFileSync(new URL("../../LICENSE", import.meta.url), "utf8"), licence);
});

test("the client does not load OpenTelemetry", () => {
    const loaded = Object.keys(require.cache).join();
    assert.match(loaded, /grpc-js/);
    assert.doesNotMatch(loaded, /@opentelemetry/);
});
