//! `kvctl api-key`: creates, lists, limits and deletes API keys, with which applications authenticate as a user.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use kv_client::latest::access::{CreateKeyRequest, DeleteKeyRequest, Key, UpdateKeyRequest, User};
use kv_proto::levels::CALLER_RATE_LIMITS;
use kv_view::access::{ApiKeyView, rate_limit};
use kv_view::human;
use serde_json::json;

use crate::commands::security::cluster_secret::write_secret;
use crate::commands::security::login::time_until;
use crate::commands::security::user::RATE_LIMITS;
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text};

/// Subcommands of `api-key`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ApiKeyCommand {
    /// List API keys, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Create an API key for a user; the key is shown only once
    Create {
        /// The user that the key authenticates as
        #[arg(value_name = "USER")]
        owner: String,
        /// A description of the key's purpose
        #[arg(long, default_value = "", hide_default_value = true)]
        note: String,
        /// How long the key is valid. Default: until it is deleted
        #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
        expires: Option<Duration>,
        /// Write the key to a new file that only you can read
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Rate limit in operations per second, over all nodes; 0 for no limit
        #[arg(long, value_name = "N")]
        ops: Option<u64>,
    },
    /// Change an API key's rate limit, which applies in addition to its user's
    Update {
        /// Key ID, from `api-key list`
        id: String,
        /// Rate limit in operations per second, over all nodes; 0 for no limit
        #[arg(long, value_name = "N")]
        ops: u64,
    },
    /// Revoke an API key
    #[command(visible_alias = "rm")]
    Delete {
        /// Key ID, from `api-key list`
        id: String,
    },
}

impl Context {
    /// Runs `api-key`.
    pub(crate) async fn api_key(&self, command: &ApiKeyCommand) -> Result<Exit, Failure> {
        match command {
            ApiKeyCommand::List => {
                let users = self.users().await?;
                let keys: Vec<(&User, &Key)> =
                    users.iter().flat_map(|user| user.keys.iter().map(move |key| (user, key))).collect();
                let json =
                    json!({ "keys": keys.iter().map(|(user, key)| ApiKeyView::of(user, key)).collect::<Vec<_>>() });
                self.output.show(json, |style| table(&keys).render(style))?;
            }
            ApiKeyCommand::Create { owner: user, note, expires, out, ops } => {
                if let Some(path) = out.as_ref().filter(|path| path.exists()) {
                    return Err(Failure::usage(format!("{} already exists: no API key was created", path.display())));
                }
                if expires.is_some_and(|expires| expires.as_secs() == 0) {
                    return Err(Failure::usage("--expires must be at least 1s; without it the key does not expire"));
                }
                self.check_rate_limit(*ops).await?;
                let request = CreateKeyRequest {
                    user: user.clone(),
                    note: note.clone(),
                    valid_seconds: expires.map_or(0, |expires| expires.as_secs()),
                    operations_per_second: ops.unwrap_or(0),
                    ..Default::default()
                };
                let created =
                    self.write(&format!("create an API key for {user}"), self.admin().create_key(request)).await?;
                self.note_unreached(&created.unreached_node_ids);
                let id = &created.key_id;
                let expires_ms = created.expires_ms;
                if let Some(path) = out {
                    write_secret(path, &created.key)?;
                    let file = path.display().to_string();
                    let json = json!({ "file": file, "id": id, "user": user, "expires_ms": expires_ms });
                    self.output.show(json, |_| {
                        format!("The API key is in {file}. Set KV_TOKEN_FILE to that file to authenticate as {user}.")
                    })?;
                    return Ok(Exit::Ok);
                }
                let json = json!({ "key": created.key, "id": id, "user": user, "expires_ms": expires_ms });
                self.output.show(json, |_| created.key.clone())?;
                self.output.note(
                    "The key is not shown again. kvctl reads it from KV_TOKEN_FILE; applications pass it to \
                     their client, or send `authorization: Bearer KEY`.",
                );
            }
            ApiKeyCommand::Update { id, ops } => self.limit_api_key(id, *ops).await?,
            ApiKeyCommand::Delete { id } => {
                let request = DeleteKeyRequest { key_id: id.clone() };
                let gone = self.write(&format!("delete API key {id}"), self.admin().delete_key(request)).await?;
                self.note_unreached(&gone.unreached_node_ids);
                self.output.show(json!({ "key": id }), |_| format!("API key {id} is deleted"))?;
            }
        }
        Ok(Exit::Ok)
    }

    async fn limit_api_key(&self, id: &str, ops: u64) -> Result<(), Failure> {
        self.check_rate_limit(Some(ops)).await?;
        let request = UpdateKeyRequest { key_id: id.to_owned(), operations_per_second: Some(ops) };
        let updated = self.write(&format!("change API key {id}"), self.admin().update_key(request)).await;
        let updated = updated.map_err(|failure| failure.needing_level(RATE_LIMITS, CALLER_RATE_LIMITS))?;
        self.note_unreached(&updated.unreached_node_ids);
        let user = updated.user.unwrap_or_default();
        let key = user.keys.iter().find(|key| key.key_id == id).map(|key| ApiKeyView::of(&user, key));
        self.output.show(json!({ "key": key }), |_| match ops {
            0 => format!("API key {id} has no rate limit of its own"),
            ops => format!("API key {id} is limited to {} operations/s", human::grouped(ops)),
        })
    }
}

fn table(keys: &[(&User, &Key)]) -> Grid {
    let mut grid = Grid::new(&["ID", "USER", "EXPIRES IN", ">OPS/S LIMIT", "NOTE"]);
    for (user, key) in keys {
        let expires = if key.expires_ms == 0 { "never".to_owned() } else { time_until(key.expires_ms) };
        let note = if key.note.is_empty() { human::NOTHING } else { &key.note };
        grid.row(vec![
            Text::from(&key.key_id),
            Text::from(&user.name),
            expires.into(),
            rate_limit(key.operations_per_second).into(),
            note.into(),
        ]);
    }
    grid
}
