// Parses and validates host:port endpoints, with errors that suggest a correction.

import { isIPv4, isIPv6 } from "node:net";
import { invalid } from "./errors.js";

const USUAL_PORT = 7001;

/** The endpoints of a list as people and their variables write it: with blanks, empty items, several to an item. */
export function readEndpoints(given: string | readonly string[]): string[] {
    const items: readonly unknown[] = Array.isArray(given) ? given : [given];
    if (!items.every((item) => typeof item === "string")) {
        throw invalid("endpoints", "must be host:port of any node, or a list of such addresses");
    }
    const written = items.flatMap((item) => item.split(",")).map((item) => item.trim());
    const endpoints = new Set(written.filter(Boolean));
    if (endpoints.size === 0) {
        throw invalid("endpoints", "at least one is needed: host:port of any node");
    }
    for (const endpoint of endpoints) {
        const why = fault(endpoint);
        if (why) {
            throw invalid("endpoints", why);
        }
    }
    return [...endpoints];
}

/** The host without its brackets, and the port; NaN if there is none. */
export function splitAddress(address: string): { host: string; port: number } {
    const [, host = address, port] = /^(.*):(\d+)$/.exec(address) ?? [];
    return { host: host.replace(/^\[(.*)\]$/, "$1"), port: Number(port) };
}

export function isLoopback(address: string): boolean {
    const { host } = splitAddress(address);
    return host === "localhost" || host === "::1" || (isIPv4(host) && host.startsWith("127."));
}

function fault(address: string): string | undefined {
    if (address.includes("@")) {
        // It is not repeated, since it may hold a password.
        return "an endpoint names a user: write host:port, and pass user and password as options";
    }
    const why = faultOfForm(address) ?? faultOfParts(address);
    return why && `${JSON.stringify(address)} ${why}`;
}

function faultOfForm(address: string): string | undefined {
    if (address.includes("/")) {
        const bare = address.replace(/^.*?:\/\/+/, "").replace(/\/.*/, "");
        const advice = address.startsWith("https:") ? ", and set the option tls" : "";
        return `is a URL: write ${/:\d+$/.test(bare) ? bare : `${bare}:${USUAL_PORT}`}${advice}`;
    }
    if (/\s/.test(address)) {
        return "contains a space: separate addresses by commas";
    }
    if (!address.startsWith("[") && address.split(":").length > 2) {
        return `needs brackets around its IPv6 address, as in [::1]:${USUAL_PORT}`;
    }
    if (/^:?\d+$/.test(address)) {
        return `has no host: write 127.0.0.1:${address.replace(":", "")}`;
    }
    return address.includes(":") && !address.endsWith("]") ? undefined : `has no port: write ${address}:${USUAL_PORT}`;
}

function faultOfParts(address: string): string | undefined {
    const { host, port } = splitAddress(address);
    if (!(port >= 1 && port <= 65_535)) {
        return "has no port in the range 1 to 65535";
    }
    const isName = /^[\w.-]+$/.test(host) && !/^[\d.]+$/.test(host);
    const isHost = address.startsWith("[") ? isIPv6(host) : isIPv4(host) || isName;
    return isHost ? undefined : "has an invalid host name or IP address";
}
