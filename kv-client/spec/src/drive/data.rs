//! The reads and writes that the Rust client's conformance test driver executes outside transactions.

use std::time::Duration;

use futures::TryStreamExt as _;
use kv_client::{AddError, Added, Batch, BatchResult, CasResult, Keyspace, LeaseId, Lock, Scan, TimeToLive};
use serde_json::json;

use super::request::{Condition, Expected, Operation, Request, bounds, entry, given, integer};
use crate::driver::{Answer, Failure};

/// Applies each option that has a value to the request.
macro_rules! with {
    ($request:expr $(, $option:ident = $value:expr)*) => {{
        let request = $request;
        $(let request = match $value { Some(value) => request.$option(value), None => request };)*
        request
    }};
}
pub(super) use with;

pub(super) async fn obey(keys: &Keyspace, request: &Request, lease: Option<LeaseId>, guard: Option<&Lock>) -> Answer {
    let key = given(request.key.as_ref());
    let timeout = request.timeout();
    let read = request.consistency();
    Ok(match request.op.as_str() {
        "get" => json!({"entry": with!(keys.get(key?).consistency(read), timeout = timeout).await?.map(entry)}),
        "get_many" => {
            let found = with!(keys.batch_get(&request.keys).consistency(read), timeout = timeout).await?;
            json!({"entries": found.into_iter().map(|found| found.map(entry)).collect::<Vec<_>>()})
        }
        "scan" => json!({"entries": scan(keys, request).stream().map_ok(entry).try_collect::<Vec<_>>().await?}),
        "scan_page" => {
            let page = scan(keys, request).scan_page(request.cursor.as_deref()).await?;
            json!({"entries": page.entries.into_iter().map(entry).collect::<Vec<_>>(), "cursor": page.cursor})
        }
        "count" => json!({"count": scan(keys, request).count().await?}),
        "delete_range" => delete_range(keys, request).await?,
        "increment" => {
            let delta = integer(given(request.delta.as_ref())?)?;
            let result = with!(keys.increment(key?, delta), ttl = request.ttl(), timeout = timeout).await?;
            json!({"value": result.value.to_string(), "version": result.version.0.to_string()})
        }
        "put" => {
            let put = keys.put(key?, given(request.value.as_ref())?);
            json!({"version": with!(put, ttl = request.ttl(), lease = lease, timeout = timeout).await?.0.to_string()})
        }
        "delete" => {
            let deleted = with!(keys.delete(key?), timeout = timeout).await?;
            json!({"version": deleted.version.0.to_string(), "deleted": deleted.deleted()})
        }
        "compare_and_set" => compare_and_set(keys, request).await?,
        "batch" => batch(guard.map_or(keys.batch(), |lock| lock.guard(keys.batch())), request).await?,
        "expire" => {
            let key = key?;
            let expire = request.ttl().map_or_else(|| keys.persist(key), |ttl| keys.expire(key, ttl));
            json!({"exists": with!(expire, timeout = timeout).await?})
        }
        "time_to_live" => match with!(keys.ttl(key?), timeout = timeout).await? {
            Some(TimeToLive::Left(left)) => json!({"exists": true, "ttl_ms": left.as_millis()}),
            forever_or_never => json!({"exists": forever_or_never.is_some(), "ttl_ms": null}),
        },
        "snapshot" => {
            let taken = with!(keys.snapshot(), keep = request.keep_ms.map(Duration::from_millis), timeout = timeout);
            json!({"at": taken.await?.timestamp().0.to_string()})
        }
        other => return Err(Failure::broken(format!("{other:?} is no op"))),
    })
}

fn scan(keys: &Keyspace, request: &Request) -> Scan {
    let scan = if request.keys_only { keys.scan().keys_only() } else { keys.scan() };
    let scan =
        with!(scan, prefix = &request.prefix, start = &request.start, end = &request.end, matching = &request.pattern);
    let scan = with!(scan, limit = request.limit, page_size = request.page_size, timeout = request.timeout());
    let scan = if request.reverse { scan.reverse() } else { scan };
    let scan = if request.user_keys_only { scan.user_keys_only() } else { scan };
    scan.consistency(request.consistency())
}

async fn delete_range(keys: &Keyspace, request: &Request) -> Answer {
    let delete = match &request.prefix {
        Some(prefix) => keys.delete_prefix(prefix),
        None if request.all => keys.delete_all(),
        None => keys.delete_range(&request.start.clone().unwrap_or_default(), &request.end.clone().unwrap_or_default()),
    };
    let delete = if request.dry_run { delete.dry_run() } else { delete };
    let result = with!(delete, timeout = request.timeout()).await.map_err(|failed| failed.error)?;
    Ok(json!({"deleted": result.deleted, "atomic": result.atomic, "version": result.version.0.to_string()}))
}

async fn compare_and_set(keys: &Keyspace, request: &Request) -> Answer {
    let Condition { key, expected } = given(request.condition.as_ref())?;
    let change = keys.compare_and_set(key);
    let change = match expected {
        Expected::Value(value) => change.expect_value(value),
        Expected::Version(version) => change.expect_version(version.0),
        Expected::Exists(true) => change.expect_exists(),
        Expected::Exists(false) => change.expect_absent(),
    };
    let change = match &request.value {
        Some(value) => change.set(value),
        None => change.delete(),
    };
    Ok(match with!(change, ttl = request.ttl(), timeout = request.timeout()).await? {
        CasResult::Applied { version } => json!({"applied": true, "version": version.0.to_string()}),
        CasResult::Refused { current } => json!({"applied": false, "current": current.map(entry)}),
    })
}

async fn batch(batch: Batch, request: &Request) -> Answer {
    let batch = request.conditions.iter().fold(batch, |batch, Condition { key, expected }| match expected {
        Expected::Value(value) => batch.require_value(key, value),
        Expected::Version(version) => batch.require_version(key, version.0),
        Expected::Exists(true) => batch.require_exists(key),
        Expected::Exists(false) => batch.require_absent(key),
    });
    let batch = request.operations.iter().try_fold(batch, with_operation)?;
    let Added { result, values } = match with!(batch, timeout = request.timeout()).with_values().await {
        Ok(added) => added,
        Err(AddError::Failed(error)) => return Err(error.into()),
        Err(AddError::OutOfBounds(error)) => {
            return Ok(json!({
                "applied": false,
                "key": error.key.iter().copied().map(char::from).collect::<String>(),
                "operation": error.operation,
                "current": error.current.to_string(),
                "message": error.to_string(),
            }));
        }
    };
    let values: Vec<_> = values.iter().map(i64::to_string).collect();
    Ok(match result {
        BatchResult::Applied { version, .. } => {
            json!({"applied": true, "version": version.0.to_string(), "values": values})
        }
        BatchResult::Refused { condition, current } => {
            json!({"applied": false, "failed_condition": condition, "current": current.map(entry)})
        }
    })
}

fn with_operation(batch: Batch, Operation { key, value, ttl_ms, delta, min, max }: &Operation) -> Answer<Batch> {
    let bounds = bounds(min.as_deref(), max.as_deref())?;
    Ok(match (delta, value, ttl_ms.map(Duration::from_millis)) {
        (Some(delta), _, Some(ttl)) => batch.add_for(key, integer(delta)?, bounds, ttl),
        (Some(delta), _, None) => batch.add(key, integer(delta)?, bounds),
        (None, Some(value), Some(ttl)) => batch.put_for(key, value, ttl),
        (None, Some(value), None) => batch.put(key, value),
        (None, None, _) => batch.delete(key),
    })
}
