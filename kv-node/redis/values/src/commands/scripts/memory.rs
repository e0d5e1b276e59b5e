//! Charges the growth of a Lua state to the memory of its execution round.
//!
//! Lua's allocator cannot wait or call the node, so the reservation follows the state at each periodic check. Between
//! two checks, a provisional limit of twice the reservation applies.
//!
//! Invariants: a script that reaches a provisional limit has no effect and no result, even if it catches the error. Its
//! round is repeated with more memory.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::{Lua, WeakLua};

use crate::value::pages::RowSource;

/// The memory limit of a Lua state. Decoding, changing and encoding a value of 64 MiB takes several copies of it.
pub(super) const MEMORY_BYTES_MAX: usize = 512 << 20;

/// The growth of a state after which its charge is updated.
const CHARGE_STEP_BYTES: usize = 1 << 20;

/// The memory accounting of one Lua state.
pub(super) struct ScriptMemory {
    lua: WeakLua,
    /// The round of the running script.
    round: RefCell<Option<Rc<RowSource>>>,
    /// The size of the state before the script, which is not charged.
    initial_bytes: Cell<usize>,
    /// The size of the state at which the charge is next updated.
    next_charge_bytes: Cell<usize>,
    limit_bytes: Cell<usize>,
    is_refused: Cell<bool>,
}

impl ScriptMemory {
    pub(super) fn new(lua: &Lua) -> Self {
        let (round, initial_bytes, next_charge_bytes, limit_bytes, is_refused) = Default::default();
        Self { lua: lua.weak(), round, initial_bytes, next_charge_bytes, limit_bytes, is_refused }
    }

    /// Starts charging a script to its round.
    pub(super) fn begin(&self, lua: &Lua, round: Rc<RowSource>) {
        self.round.replace(Some(round));
        self.initial_bytes.set(lua.used_memory());
        self.is_refused.set(false);
        self.charge(lua, 0);
    }

    /// Updates the charge, for a state that is about to grow by `planned_bytes`. Returns whether the script may
    /// continue.
    pub(super) fn update(&self, planned_bytes: usize) -> bool {
        if let Some(lua) = self.lua.try_upgrade()
            && lua.used_memory().saturating_add(planned_bytes) > self.next_charge_bytes.get()
        {
            self.charge(&lua, planned_bytes);
        }
        !self.is_refused.get()
    }

    fn charge(&self, lua: &Lua, planned_bytes: usize) {
        let Some(round) = &*self.round.borrow() else { return };
        let bytes = lua.used_memory().saturating_add(planned_bytes).min(MEMORY_BYTES_MAX);
        round.script_bytes.set(bytes.saturating_sub(self.initial_bytes.get()));
        let Some(reserved) = round.rows.reserve_memory(round.held() + round.script_bytes.get()) else {
            return self.is_refused.set(true);
        };
        self.next_charge_bytes.set(bytes + CHARGE_STEP_BYTES);
        let limit = reserved.saturating_mul(2).saturating_add(self.initial_bytes.get()).min(MEMORY_BYTES_MAX);
        self.limit_bytes.set(limit);
        // This fails only for a state that mlua did not create.
        let _ = lua.set_memory_limit(limit);
    }

    /// Ends the script's charge. Returns whether the script had all the memory that it asked for within the final
    /// limit; otherwise its round must be repeated.
    pub(super) fn end(&self, hit_limit: bool) -> bool {
        let Some(round) = self.round.take() else { return true };
        round.script_bytes.set(0);
        let was_cut_short = hit_limit && self.limit_bytes.get() < MEMORY_BYTES_MAX;
        if was_cut_short {
            round.rows.repeat_with_more_memory();
        }
        !was_cut_short && !self.is_refused.get()
    }
}
