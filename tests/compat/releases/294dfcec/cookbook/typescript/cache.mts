// Cache-aside: computes a value on a miss and caches it for a minute.

import type { Client } from "kv-client";

async function cached(kv: Client, name: string, compute: () => string): Promise<{ value: string; how: string }> {
    const key = `cache:${name}`;
    const found = await kv.get(key);
    if (found) {
        return { value: found.value.toString(), how: "cached" };
    }
    const value = compute();
    const stored = await kv.compareAndSet({ key, exists: false }, value, { ttlMs: 60_000 });
    // Clients that miss concurrently all use the first stored value.
    return { value: stored.applied ? value : (stored.current?.value.toString() ?? value), how: "computed" };
}

export async function cache(kv: Client): Promise<void> {
    let price = 42;
    const show = async (): Promise<void> => {
        const { value, how } = await cached(kv, "price:7", () => String(price));
        console.log(`price:7 is ${value} (${how})`);
    };
    await kv.delete("cache:price:7");
    await show();
    await show();

    price = 43;
    await kv.delete("cache:price:7");
    await show();
    await kv.delete("cache:price:7");
}
