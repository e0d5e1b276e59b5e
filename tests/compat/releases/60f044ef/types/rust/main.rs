//! Reads and assigns the public types that 0.1.1 (60f044ef) added or changed. It is compiled, and never run.
//!
//! Builders and handles have no public fields, and are only imported.

use kv_client::{
    AddError, Added, BatchResult, Bytes, ConsumerBacklog, ConsumerCheckpoints, Error, OutOfBounds, ReleaseSnapshot,
    SnapshotGuard, Timestamp,
};

fn main() {}

fn is<T>(value: T) -> T {
    value
}

fn field<T>(_: &mut T) {}

fn add_error(today: AddError) -> AddError {
    match today {
        AddError::OutOfBounds(inner) => AddError::OutOfBounds(is::<OutOfBounds>(inner)),
        AddError::Failed(inner) => AddError::Failed(is::<Error>(inner)),
    }
}

fn added(Added { result, values }: Added) -> Added {
    Added { result: is::<BatchResult>(result), values: is::<Vec<i64>>(values) }
}

fn consumer_backlog(today: ConsumerBacklog) -> ConsumerBacklog {
    match today {
        ConsumerBacklog::Empty => ConsumerBacklog::Empty,
        ConsumerBacklog::Since(inner) => ConsumerBacklog::Since(is::<Timestamp>(inner)),
        ConsumerBacklog::Lost => ConsumerBacklog::Lost,
    }
}

fn consumer_checkpoints(today: &mut ConsumerCheckpoints) {
    field::<usize>(&mut today.members);
}

fn out_of_bounds(today: &mut OutOfBounds) {
    field::<Bytes>(&mut today.key);
    field::<usize>(&mut today.operation);
    field::<i64>(&mut today.current);
    field::<i64>(&mut today.delta);
    field::<i64>(&mut today.min);
    field::<i64>(&mut today.max);
}
