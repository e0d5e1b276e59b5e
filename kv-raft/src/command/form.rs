//! Reads a command as one of the forms that the state machine distinguishes.
//!
//! The encoding is a flat list of operations, some of which mean something only in the first place or on their own.
//! This module is the one place that knows those rules.
//!
//! Not here: the calls and markers of an etcd keyspace that need no special treatment outside `state_machine::etcd`.

use kv_proto::key_range::KeyRange;

use super::{Command, EtcdOperation, Operation};
use crate::transaction::Step;

/// What a command is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form<'a> {
    /// Applies its operations if its conditions hold.
    Write,
    /// A write whose puts are a part of a sorted bulk load.
    BulkLoad,
    /// Stores the result of an increment, or refuses the increment if there is no value.
    Counter { value: Option<&'a [u8]> },
    /// Deletes the first keys of a range, or only the heads of Redis keys among them.
    RangeDeletion { start: &'a [u8], end: &'a [u8], only_heads: bool },
    /// A step of a cross-shard transaction. The other operations of a prepare are a write.
    Step(Step<'a>),
    /// An encoded call of the etcd API.
    EtcdCall { encoded: &'a [u8], is_small: bool },
    /// A deletion of etcd keys that is ingested as files of this size.
    LargeEtcdDeletion { encoded: &'a [u8], disk_bytes: u64 },
}

/// The part of a [`Form`] that the leader needs after it has encoded the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Any command that is not listed below.
    Write,
    /// An increment, which the leader computes again after a refusal.
    Counter,
    /// Needs a log entry of its own.
    LargeEtcdDeletion,
    /// The step that takes a transaction's locks.
    Prepare,
    /// A step that queries, commits or aborts a transaction.
    Resolve,
    /// The step that deletes a transaction's record. It releases no lock.
    Forget,
}

impl Class {
    pub(crate) fn is_step(self) -> bool {
        self == Self::Prepare || self.ends_transaction()
    }

    /// Returns whether the command only resolves, queries or forgets an existing cross-shard transaction.
    pub(crate) fn ends_transaction(self) -> bool {
        matches!(self, Self::Resolve | Self::Forget)
    }
}

impl<'a> Command<'a> {
    /// Reads the command, in constant time.
    #[inline]
    pub(crate) fn form(&self) -> Form<'a> {
        match self.operations[..] {
            [Operation::Step(step) | Operation::StepOf(_, step), ..] => Form::Step(step),
            [Operation::Ingest, ..] => Form::BulkLoad,
            [Operation::SetCounter { value, .. }] => Form::Counter { value },
            [Operation::DeleteRange { start, end }] => Form::RangeDeletion { start, end, only_heads: false },
            [Operation::DeleteHeads { start, end }] => Form::RangeDeletion { start, end, only_heads: true },
            [Operation::Etcd(EtcdOperation::Call { encoded, is_small, .. })] => Form::EtcdCall { encoded, is_small },
            [Operation::Etcd(EtcdOperation::LargeDeletion { encoded, disk_bytes, .. })] => {
                Form::LargeEtcdDeletion { encoded, disk_bytes }
            }
            _ => Form::Write,
        }
    }

    pub(crate) fn class(&self) -> Class {
        match self.form() {
            Form::Write | Form::BulkLoad | Form::RangeDeletion { .. } | Form::EtcdCall { .. } => Class::Write,
            Form::Counter { .. } => Class::Counter,
            Form::LargeEtcdDeletion { .. } => Class::LargeEtcdDeletion,
            Form::Step(Step::Prepare { .. }) => Class::Prepare,
            Form::Step(Step::Inquire | Step::Finish { .. }) => Class::Resolve,
            Form::Step(Step::Forget) => Class::Forget,
        }
    }

    /// Returns whether a shard must refuse the command because of a split or merge. A frozen shard only ends transactions.
    #[inline]
    pub(crate) fn has_moved(&self, range: &KeyRange, is_frozen: bool) -> bool {
        !self.is_within(range) || is_frozen && !self.class().ends_transaction()
    }

    /// Returns the command's step in a cross-shard transaction, if any.
    #[must_use]
    pub fn step(&self) -> Option<Step<'a>> {
        if let Form::Step(step) = self.form() { Some(step) } else { None }
    }

    /// Returns whether the command pins a snapshot. That is no form of its own, because both a write and a prepare can.
    pub(crate) fn pins_snapshot(&self) -> bool {
        self.operations.iter().any(|operation| matches!(operation, Operation::PinSnapshot { .. }))
    }
}
