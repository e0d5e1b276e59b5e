// Creates, lists and deletes keyspaces.
//
// A deleted keyspace keeps its name briefly. Listings omit it, and changes wait until the name is free.

import type { AdminCall } from "../admin.js";
import { checkCount, checkFlag, checkList, checkMs, toKey } from "../arguments.js";
import { CREATE_KEYSPACE, DELETE_KEYSPACE, LIST_KEYSPACES } from "../connection/channel.js";
import type { CallOptions, Data } from "../data.js";
import { AlreadyExistsError, hasReason, invalid } from "../errors.js";
import { AuditLevel } from "../generated/kv/access/v1/access.js";
import * as pb from "../generated/kv/admin/v1/admin.js";
import type { Scope } from "../scope.js";

/** The internal keyspace that holds the cluster's metadata. */
const CATALOG = "system";

const UINT32_MAX = 2 ** 32 - 1;

const { KEYSPACE_KIND_HASH, KEYSPACE_KIND_RANGE } = pb.KeyspaceKind;
const { KEYSPACE_STATE_DELETING, KEYSPACE_STATE_READY } = pb.KeyspaceState;

/** A hash keyspace spreads keys evenly over its shards. A range keyspace keeps them in order. */
export type KeyspaceKind = "hash" | "range";

export interface CreateKeyspaceOptions extends CallOptions {
    /** Defaults to `hash`. */
    readonly kind?: KeyspaceKind | undefined;
    /** The initial number of shards of a hash keyspace. Defaults to the cluster's. */
    readonly shards?: number | undefined;
    /** The first keys of the second and later shards of a range keyspace. */
    readonly splitKeys?: readonly Data[] | undefined;
    /** The copies of each shard: 1, 3, 5 or 7. Defaults to 3, or fewer in a smaller cluster. */
    readonly replicas?: number | undefined;
    /** How long overwritten versions are kept, rounded up to seconds. By default they are not kept. */
    readonly retentionMs?: number | undefined;
    /** Serves lease reads without a quorum round, and replaces a crashed leader later. */
    readonly withoutFastFailover?: boolean | undefined;
    /** Accepts an existing keyspace of the same kind, and leaves its settings unchanged. The call is then safe to repeat. */
    readonly ifNotExists?: boolean | undefined;
}

/** A keyspace with its current number of shards and its settings. */
export interface KeyspaceInfo {
    readonly name: string;
    readonly kind: KeyspaceKind;
    readonly shards: number;
    readonly replicas: number;
    readonly retentionMs: number;
}

type Listing = pb.Keyspace & { readonly shards: number };

/** Creates the keyspace of `target`, and waits until it is ready. */
export async function createKeyspace(call: AdminCall, target: Scope, options: CreateKeyspaceOptions): Promise<void> {
    const { name, routes } = target;
    const request = toRequest(name, options);
    const ifNotExists = checkFlag("ifNotExists", options.ifNotExists ?? false);
    let isCreated = false;
    for (;;) {
        const found = await find(call, name);
        if (!found) {
            isCreated = (await sendCreation(call, request, ifNotExists)) || isCreated;
        } else if (!(isCreated || (ifNotExists && found.kind === request.kind))) {
            const why = `keyspace "${name}" already exists, as a ${kindOf(found)} keyspace`;
            throw new AlreadyExistsError("ALREADY_EXISTS", why, call);
        } else if (found.state === KEYSPACE_STATE_READY) {
            break;
        } else {
            await call.pause(`keyspace "${name}" is not ready yet`);
        }
    }
    if (routes.known) {
        // They may be the routes of a deleted keyspace with this name.
        await routes.refresh(call.deadline.at, call.deadline.signal);
    }
}

export async function listKeyspaces(call: AdminCall): Promise<KeyspaceInfo[]> {
    return (await list(call))
        .filter(({ state }) => state !== KEYSPACE_STATE_DELETING)
        .map((listing) => {
            const { name, shards, replicas, retentionSeconds } = listing;
            return { name, kind: kindOf(listing), shards, replicas, retentionMs: Number(retentionSeconds) * 1000 };
        })
        .sort((one, other) => (one.name < other.name ? -1 : 1));
}

export async function deleteKeyspace(call: AdminCall, name: string): Promise<boolean> {
    await find(call, name);
    try {
        // A second attempt could delete a new keyspace with the same name.
        await call.send(DELETE_KEYSPACE, { name }, "change");
        return true;
    } catch (error) {
        if (hasReason(error, "KEYSPACE_NOT_FOUND")) {
            return false;
        }
        throw error;
    }
}

function toRequest(name: string, options: CreateKeyspaceOptions): pb.CreateKeyspaceRequest {
    const { kind = "hash", shards, splitKeys = [], replicas, retentionMs = 0 } = options;
    if (kind !== "hash" && kind !== "range") {
        throw invalid("kind", 'must be "hash" or "range"');
    }
    return {
        name,
        kind: kind === "range" ? KEYSPACE_KIND_RANGE : KEYSPACE_KIND_HASH,
        shards: shards === undefined ? 0 : checkCount("shards", shards, 1, UINT32_MAX),
        splitKeys: checkList("splitKeys", splitKeys).map((key, index) => toKey(key, `splitKeys[${index}]`)),
        replicas: replicas === undefined ? 0 : checkCount("replicas", replicas, 1, UINT32_MAX),
        retentionSeconds: BigInt(Math.ceil(checkMs("retentionMs", retentionMs, 0) / 1000)),
        tenant: "",
        audit: AuditLevel.AUDIT_LEVEL_UNSPECIFIED,
        maxAgeSeconds: 0n,
        etcd: false,
        isRestoring: false,
        isRedisCopy: false,
        replacesKeyspaceId: 0,
        isFirstUse: false,
        fastFailover: checkFlag("withoutFastFailover", options.withoutFastFailover ?? false) ? false : undefined,
    };
}

/** Returns false if the name was taken. */
async function sendCreation(
    call: AdminCall,
    request: pb.CreateKeyspaceRequest,
    ifNotExists: boolean,
): Promise<boolean> {
    try {
        await call.send(CREATE_KEYSPACE, request, ifNotExists ? "idempotent" : "change");
        return true;
    } catch (error) {
        if (!(error instanceof AlreadyExistsError)) {
            throw error;
        }
        await call.pause(`keyspace "${request.name}" is not listed yet`);
        return false;
    }
}

function kindOf({ kind }: pb.Keyspace): KeyspaceKind {
    return kind === KEYSPACE_KIND_RANGE ? "range" : "hash";
}

async function list(call: AdminCall): Promise<Listing[]> {
    const { keyspaces } = await call.send(LIST_KEYSPACES, {}, "read");
    return keyspaces.flatMap(({ keyspace, shards }) =>
        keyspace && keyspace.name !== CATALOG ? [{ ...keyspace, shards }] : [],
    );
}

/** Looks a keyspace up, after waiting for a deletion in progress. */
async function find(call: AdminCall, name: string): Promise<Listing | undefined> {
    for (;;) {
        const found = (await list(call)).find((listing) => listing.name === name);
        if (found?.state !== KEYSPACE_STATE_DELETING) {
            return found;
        }
        await call.pause(`keyspace "${name}" is still being deleted`);
    }
}
