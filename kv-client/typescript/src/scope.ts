// The context of all requests on one keyspace: the client's shared state, and the keyspace's name and routes.

import { checkSignal, checkTimeout } from "./arguments.js";
import type { Core } from "./core.js";
import type { CallOptions } from "./data.js";
import { RouteCache } from "./route-cache.js";
import type { Identity } from "./routes.js";
import { Deadline } from "./waiting.js";

export const DEFAULT_KEYSPACE = "default";

export class Scope {
    readonly core: Core;
    readonly name: string;
    /** The default keyspace needs no name, which keeps the common requests short. */
    readonly wireName: string;
    readonly routes: RouteCache;
    /** If set, requests fail once a later keyspace has the name. Otherwise they follow the name. */
    readonly identity: Identity | undefined;

    constructor(core: Core, name: string, routes: RouteCache = new RouteCache(core, name), identity?: Identity) {
        this.core = core;
        this.name = name;
        this.wireName = name === DEFAULT_KEYSPACE ? "" : name;
        this.routes = routes;
        this.identity = identity;
    }

    /** Returns the scope of an operation whose requests must all reach this one keyspace. */
    boundTo(identity: Identity): Scope {
        return new Scope(this.core, this.name, this.routes, this.identity ?? identity);
    }

    /** Of a call that begins now. */
    deadline({ timeoutMs, signal }: CallOptions = {}): Deadline {
        return new Deadline(checkTimeout("timeoutMs", timeoutMs ?? this.core.settings.timeoutMs), checkSignal(signal));
    }
}
