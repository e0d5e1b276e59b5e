//! Turns the patches of a command back into the puts that the leader replaced with them (docs/adr/0090).
//!
//! Invariants: a patch is applied only to the version that it names; either all patches of a command become puts, or
//! none does, and `decide` then rejects the command.
//!
//! Not here: the encoding of a difference (`delta`); choosing the puts to replace (kv-node, `requests::page_patches`).

use bytes::Bytes;
use typed_arena::Arena;

use super::overlay::Overlay;
use crate::command::{Command, Operation};
use crate::data_engine::DataError;
use crate::delta;

/// Returns the command with a put for each patch, or `None` if a patch does not fit its key. `arena` holds the values.
pub(super) fn resolve<'a>(
    overlay: &Overlay<'_, '_>,
    command: &Command<'a>,
    arena: &'a Arena<Bytes>,
) -> Result<Option<Command<'a>>, DataError> {
    let mut resolved = command.clone();
    for operation in &mut resolved.operations {
        let Operation::Patch { key, base, value_bytes, delta } = *operation else { continue };
        let patched = overlay.read_value(key, |stamp, stored| {
            if stamp.commit == base { delta::apply(stored, delta, value_bytes) } else { None }
        })?;
        let Some(value) = patched.flatten() else { return Ok(None) };
        *operation = Operation::Put { key, value: arena.alloc(value.into()) };
    }
    Ok(Some(resolved))
}
