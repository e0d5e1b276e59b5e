//! `key`: what programs prove themselves by.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use kv_client::latest::access::{CreateKeyRequest, DeleteKeyRequest, Key, User};
use kv_view::access::ApiKeyView;
use kv_view::human;
use serde_json::json;

use crate::commands::security::cluster_secret::keep;
use crate::commands::security::login::left;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text};

/// `key`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// List keys, without their secret parts
    #[command(visible_alias = "ls")]
    List,
    /// Create a key for a program that acts as a user; it is shown once
    Create {
        /// The user
        #[arg(value_name = "USER")]
        owner: String,
        /// What it is for
        #[arg(long, default_value = "", hide_default_value = true)]
        note: String,
        /// How long it is valid; without this until it is deleted
        #[arg(long, value_name = "DURATION", value_parser = kv_proto::duration::parse)]
        expires: Option<Duration>,
        /// Write the key to a new file that only you can read
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// End a key
    #[command(visible_alias = "rm")]
    Delete {
        /// Its id, as list shows it
        id: String,
    },
}

impl Context {
    /// `key ...`.
    pub(crate) async fn program_key(&self, command: &KeyCommand) -> Result<Exit, Failure> {
        match command {
            KeyCommand::List => {
                let users = self.users().await?;
                let keys: Vec<(&User, &Key)> =
                    users.iter().flat_map(|user| user.keys.iter().map(move |key| (user, key))).collect();
                let json =
                    json!({ "keys": keys.iter().map(|(user, key)| ApiKeyView::of(user, key)).collect::<Vec<_>>() });
                self.output.show(json, |look| table(&keys).render(look))?;
            }
            KeyCommand::Create { owner: user, note, expires, out } => {
                if let Some(path) = out.as_ref().filter(|path| path.exists()) {
                    return Err(Failure::usage(format!("{} exists already: no key was made", path.display())));
                }
                if expires.is_some_and(|expires| expires.as_secs() == 0) {
                    return Err(Failure::usage("--expires must be at least 1s; without it the key does not expire"));
                }
                let request = CreateKeyRequest {
                    user: user.clone(),
                    note: note.clone(),
                    valid_seconds: expires.map_or(0, |expires| expires.as_secs()),
                    ..Default::default()
                };
                let made = self.write(&format!("create a key for {user}"), self.admin().create_key(request)).await?;
                self.note_unreached(&made.unreached_node_ids);
                let (id, expires_ms) = (&made.key_id, made.expires_ms);
                if let Some(path) = out {
                    keep(path, &made.key)?;
                    let file = path.display().to_string();
                    let told = json!({ "file": file, "id": id, "user": user, "expires_ms": expires_ms });
                    self.output.show(told, |_| {
                        format!("The key is in {file}. A program of {user} names that file as KV_TOKEN_FILE.")
                    })?;
                    return Ok(Exit::Ok);
                }
                let told = json!({ "key": made.key, "id": id, "user": user, "expires_ms": expires_ms });
                self.output.show(told, |_| made.key.clone())?;
                self.output.note(
                    "It is not shown again. kvctl reads it from KV_TOKEN_FILE; a program gives it to its client, or sends `authorization: Bearer KEY`.",
                );
            }
            KeyCommand::Delete { id } => {
                let request = DeleteKeyRequest { key_id: id.clone() };
                let gone = self.write(&format!("delete key {id}"), self.admin().delete_key(request)).await?;
                self.note_unreached(&gone.unreached_node_ids);
                self.output.show(json!({ "key": id }), |_| format!("key {id} is deleted"))?;
            }
        }
        Ok(Exit::Ok)
    }
}

fn table(keys: &[(&User, &Key)]) -> Grid {
    let mut grid = Grid::new(&["ID", "USER", "EXPIRES IN", "NOTE"]);
    for (user, key) in keys {
        let expires = if key.expires_ms == 0 { "never".to_owned() } else { left(key.expires_ms) };
        let note = if key.note.is_empty() { human::NOTHING } else { &key.note };
        grid.row(vec![Text::from(&key.key_id), Text::from(&user.name), expires.into(), note.into()]);
    }
    grid
}
