// Live configuration: keeps all keys with the prefix "config:" in memory and updates them with a watch.

import { type Client, KvError, type WatchEvent } from "kv-client";

const PREFIX = "config:";

/** Settings by key. A deleted key remains as a tombstone, so that an older change cannot restore it. */
type Settings = Map<string, Pick<WatchEvent, "value" | "version">>;

/** Yields the current settings, and again after each change. */
async function* follow(kv: Client): AsyncGenerator<Settings> {
    for (;;) {
        // The watch comes first, so that nothing is missed in between.
        await using watch = await kv.watch({ prefix: PREFIX });
        const entries = await kv.scan({ prefix: PREFIX }).toArray();
        const settings: Settings = new Map(entries.map((entry) => [entry.key.toString(), entry]));
        yield settings;
        try {
            for await (const { events } of watch) {
                const newer = events.filter(
                    ({ key, version }) => version > (settings.get(key.toString())?.version ?? 0n),
                );
                for (const event of newer) {
                    settings.set(event.key.toString(), event);
                }
                if (newer.length > 0) {
                    yield settings;
                }
            }
        } catch (error) {
            // After a long outage, the missed changes may be compacted. In that case, reload all settings.
            if (!(error instanceof KvError && error.reason === "POSITION_COLLECTED")) {
                throw error;
            }
        }
    }
}

export async function configuration(kv: Client): Promise<void> {
    await kv.put("config:timeout", "30");
    const changes = [() => kv.put("config:timeout", "60"), () => kv.delete("config:timeout")];
    for await (const settings of follow(kv)) {
        console.log(`timeout is ${settings.get("config:timeout")?.value ?? "not set"}`);
        const change = changes.shift();
        if (!change) {
            break;
        }
        await change();
    }
}
