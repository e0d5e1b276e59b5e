//! To come.

pub(super) const COMMANDS: &[super::Command] = &[];
