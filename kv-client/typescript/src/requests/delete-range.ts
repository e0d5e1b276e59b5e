// Range deletion: a series of steps, each an exactly-once write that any node coordinates.
//
// Invariant: once a step has deleted keys, a failure reports their number and the outcome UNKNOWN.

import { checkOptions, NO_BYTES, toBounds } from "../arguments.js";
import type { Bounds, DeleteRangeOptions, RangeDeleted } from "../data.js";
import { invalid, KvError, PartialDeleteError } from "../errors.js";
import { execute } from "../execute.js";
import { FIELDS } from "../fields.js";
import { withJson } from "../json.js";
import { fromBinary, isEmpty } from "../keys.js";
import type { Scope } from "../scope.js";

export async function deleteRange(
    scope: Scope,
    bounds: Bounds | "all",
    options: DeleteRangeOptions | undefined,
): Promise<RangeDeleted> {
    checkOptions(options, FIELDS.deleteRange);
    const all = bounds === "all";
    const { prefix, start, end, keys } = toBounds(all ? {} : bounds);
    if (!all && keys.start === "" && keys.end === "") {
        throw invalid("range", "has no prefix, start or end: call deleteAll() to delete every key");
    }
    if (isEmpty(keys)) {
        throw invalid("end", "must come after start");
    }
    const dryRun = Boolean(options?.dryRun);
    let deleted = 0;
    let version = 0n;
    let cursor = NO_BYTES;
    for (;;) {
        const { response } = await execute(scope, "deleteRange", {
            kind: dryRun ? "read" : "write",
            target: fromBinary(keys.start),
            isRoutedByNode: true,
            bytes: prefix.length + start.length + end.length + cursor.length,
            deadline: scope.deadline(options),
            message: (header) => ({ $case: "deleteRange", value: { header, prefix, start, end, all, cursor, dryRun } }),
        }).catch((error: unknown) => {
            throw error instanceof KvError && deleted > 0 && !dryRun ? new PartialDeleteError(deleted, error) : error;
        });
        deleted += Number(response.deleted);
        version = response.commitTimestamp || version;
        cursor = response.cursor;
        if (cursor.length === 0) {
            return withJson({ deleted, atomic: response.atomic, version });
        }
    }
}
