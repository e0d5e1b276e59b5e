//! A FIFO work queue. Claims are tied to leases, so a job is redelivered if its worker dies.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kv_client::{BatchResult, Client, Lease, Timestamp, Transaction};

use crate::{number, text};

const LEASE: Duration = Duration::from_secs(10);

struct Job {
    key: String,
    work: String,
    claim: String,
    claimed: Timestamp,
}

async fn push(client: &Client, work: &'static str) -> Result<()> {
    let push = client.transaction(move |jobs: Transaction| async move {
        let place = number(jobs.get("{jobs}:tail").await?)? + 1;
        jobs.put("{jobs}:tail", place.to_string());
        jobs.put(format!("{{jobs}}:job:{place:020}"), work);
        Ok(())
    });
    push.await
}

/// Claims the first unclaimed job.
async fn take(client: &Client, lease: &Lease) -> Result<Option<Job>> {
    let mut jobs = client.scan().prefix("{jobs}:job:").stream();
    while let Some(job) = jobs.try_next().await? {
        let key = text(&job.key);
        let work = text(&job.value);
        let claim = key.replace(":job:", ":claim:");
        // Another worker may have finished it since the scan.
        let batch = client.batch().require_exists(&key).require_absent(&claim).put_leased(&claim, "", lease);
        if let BatchResult::Applied { version, .. } = batch.await? {
            return Ok(Some(Job { key, work, claim, claimed: version }));
        }
    }
    Ok(None)
}

/// Completes a job. Returns false if the worker has lost its claim.
async fn finish(client: &Client, job: &Job) -> Result<bool> {
    Ok(client.batch().require_version(&job.claim, job.claimed).delete(&job.claim).delete(&job.key).await?.applied())
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    push(client, "resize").await?;
    push(client, "mail").await?;

    let first = client.lease(LEASE).await?;
    let job = take(client, &first).await?.context("no job is free")?;
    println!("first worker took {}, and died", job.work);
    let mut claim = client.watch().key(&job.claim).only_deletes().await?;
    first.revoke().await?;
    claim.try_next().await?;

    let second = client.lease(LEASE).await?;
    while let Some(job) = take(client, &second).await? {
        if finish(client, &job).await? {
            println!("second worker did {}", job.work);
        }
    }
    println!("the queue is empty");
    second.revoke().await?;
    client.delete("{jobs}:tail").await?;
    Ok(())
}
