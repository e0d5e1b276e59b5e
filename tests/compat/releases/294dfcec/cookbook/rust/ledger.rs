//! A ledger: each transfer is one batch, which is applied at most once and never overdraws an account.

use anyhow::{Result, ensure};
use kv_client::{AddError, Client};

use crate::text;

async fn transfer(client: &Client, id: &str, payer: &str, payee: &str, amount: i64) -> Result<String> {
    ensure!(amount > 0, "the amount must be positive");
    let record = format!("{{bank}}:transfer:{id}");
    let batch = client
        .batch()
        .require_absent(&record)
        .put(&record, format!("{payer} {payee} {amount}"))
        .add(format!("{{bank}}:account:{payer}"), -amount, 0..)
        .add(format!("{{bank}}:account:{payee}"), amount, ..);
    match batch.with_values().await {
        Ok(added) => Ok(match added.values.as_slice() {
            [debited, credited] => format!("{payer} has {debited}, {payee} has {credited}"),
            _ => "already applied".to_owned(),
        }),
        Err(AddError::OutOfBounds(account)) => Ok(format!("{} holds only {}", text(&account.key), account.current)),
        Err(AddError::Failed(error)) => Err(error.into()),
    }
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    client.put("{bank}:account:ann", "100").await?;
    for id in ["t1", "t1", "t2"] {
        println!("{id}: {}", transfer(client, id, "ann", "bob", 60).await?);
    }
    client.batch().delete("{bank}:account:ann").delete("{bank}:account:bob").delete("{bank}:transfer:t1").await?;
    Ok(())
}
