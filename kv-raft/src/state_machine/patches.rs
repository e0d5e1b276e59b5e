//! Turns the patches of a command back into the puts that the leader replaced with them (docs/adr/0090).
//!
//! Invariants: a patch is applied only to the version that it names; either all patches of a command become puts, or
//! none does, and `decide` then rejects the command.
//!
//! Not here: the encoding of a difference (`delta`); choosing the puts to replace (kv-node, `requests::page_patches`).

use bytes::Bytes;
use typed_arena::Arena;

use super::decide::View;
use crate::command::{Command, Operation};
use crate::delta;

/// Returns the command with a put for each patch, or `None` if a patch does not fit its key. `arena` holds the values.
pub(super) fn resolve<'a, V: View>(
    view: &V,
    command: &Command<'a>,
    arena: &'a Arena<Bytes>,
) -> Result<Option<Command<'a>>, V::Error> {
    let mut resolved = command.clone();
    for operation in &mut resolved.operations {
        let Operation::Patch { key, base, value_bytes, delta } = *operation else { continue };
        let stored = view.version(key)?.filter(|stored| stored.stamp.commit == base);
        let Some(value) = stored.and_then(|stored| delta::apply(&stored.value, delta, value_bytes)) else {
            return Ok(None);
        };
        *operation = Operation::Put { key, value: arena.alloc(value.into()) };
    }
    Ok(Some(resolved))
}
