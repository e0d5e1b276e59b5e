//! CLIENT TRACKING and its related commands, which configure client-side caching.
//!
//! Not here: tracking keys and sending invalidations (`crate::tracking`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use kv_resp::Reply;
use kv_values::args::{Args, quoted};

use super::Handler::{Now, Quick};
use super::clients::choice;
use super::{commands, later};
use crate::client::{Client, TrackingMode, TrackingOptions, reads_any};
use crate::failure::{Failure, Result, SYNTAX, error};
use crate::session::Session;

commands! { "connection":
    "client|tracking" -3 User => later!(tracking),
        "<ON|OFF> [REDIRECT client-id] [PREFIX prefix] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        "Turns invalidation messages for a client-side cache on or off. PREFIX may be repeated.";
    "client|caching" 3 User => Quick(caching),
        "<YES|NO>", "Chooses whether the keys of the next command or transaction are tracked.";
    "client|getredir" 2 User => Now(|session, _| Ok(session.client.settings().redirect().into())),
        "", "Returns the ID of the connection that receives the invalidations: 0 for this one, -1 without tracking.";
    "client|trackinginfo" 2 User => Now(describe), "", "Returns the tracking options of this connection.";
}

const PREFIXES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 64 << 10;

const NO_TARGET: Failure =
    error("ERR The client ID you want redirect to does not exist: it must be a connection of this user to this node");

/// The options of CLIENT TRACKING, before validation.
#[derive(Default)]
struct TrackingRequest<'a> {
    redirect: Option<Arc<Client>>,
    prefixes: Vec<&'a Bytes>,
    is_broadcast: bool,
    is_opt_in: bool,
    is_opt_out: bool,
    skips_own_writes: bool,
}

impl<'a> TrackingRequest<'a> {
    fn parse(session: &Session, mut args: Args<'a>) -> Result<Self> {
        let mut request = Self::default();
        while !args.is_empty() {
            if args.keyword("REDIRECT") {
                if request.redirect.is_some() {
                    return Err(error("ERR A client can only redirect to a single other client"));
                }
                request.redirect = Some(target(session, args.integer()?).ok_or(NO_TARGET)?);
            } else if args.keyword("PREFIX") {
                request.prefixes.push(args.take()?);
            } else if args.keyword("BCAST") {
                request.is_broadcast = true;
            } else if args.keyword("OPTIN") {
                request.is_opt_in = true;
            } else if args.keyword("OPTOUT") {
                request.is_opt_out = true;
            } else if args.keyword("NOLOOP") {
                request.skips_own_writes = true;
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(request)
    }

    /// Returns the requested mode, if a connection in the mode `current` may change to it.
    fn mode(&self, current: Option<TrackingMode>) -> Result<TrackingMode> {
        let switch =
            |what| Err(format!("ERR You can't switch {what} before disabling tracking for this client").into());
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return Err(error("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if current.is_some_and(|current| (current == TrackingMode::Broadcast) != self.is_broadcast) {
            return switch("BCAST mode on/off");
        }
        match (self.is_broadcast, self.is_opt_in, self.is_opt_out) {
            (true, false, false) => Ok(TrackingMode::Broadcast),
            (true, ..) => Err(error("ERR OPTIN and OPTOUT are not compatible with BCAST")),
            (false, true, true) => Err(error("ERR You can't specify both OPTIN mode and OPTOUT mode")),
            (false, true, false) if current != Some(TrackingMode::OptOut) => Ok(TrackingMode::OptIn),
            (false, false, true) if current != Some(TrackingMode::OptIn) => Ok(TrackingMode::OptOut),
            (false, false, false) => Ok(TrackingMode::Default),
            (false, ..) => switch("OPTIN/OPTOUT mode"),
        }
    }

    /// Adds the requested prefixes to those that the connection already has.
    fn add_prefixes(&self, mut all: BTreeSet<Bytes>) -> Result<BTreeSet<Bytes>> {
        if self.is_broadcast && self.prefixes.is_empty() {
            return Ok([Bytes::new()].into());
        }
        let bytes: usize = all.iter().chain(self.prefixes.iter().copied()).map(Bytes::len).sum();
        if all.len() + self.prefixes.len() > PREFIXES_MAX || bytes > PREFIX_BYTES_MAX {
            return Err(error("ERR a connection can track at most 1024 prefixes, of 64 KiB in total"));
        }
        for &prefix in &self.prefixes {
            let shorter = all.range::<Bytes, _>(..=prefix).next_back().filter(|other| prefix.starts_with(other));
            let longer = all.range::<Bytes, _>(prefix..).next().filter(|other| other.starts_with(prefix));
            if let Some(other) = shorter.or(longer) {
                let [prefix, other] = [prefix, other].map(|one| quoted(one));
                return Err(
                    format!("ERR Prefix '{prefix}' overlaps with the prefix '{other}' of this connection").into()
                );
            }
            all.insert(Bytes::copy_from_slice(prefix));
        }
        Ok(all)
    }
}

/// Looks up a connection that may receive this connection's invalidations, which reveal key names.
fn target(session: &Session, id: i64) -> Option<Arc<Client>> {
    let target = session.shared.client(id);
    target.filter(|target| target.has_user_of(&session.client))
}

async fn tracking(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let Session { shared, client } = session;
    let is_on = choice(&mut args, ["OFF", "ON"]).ok_or(SYNTAX)?;
    let request = TrackingRequest::parse(session, args)?;
    if !is_on {
        shared.tracking.disable(client);
        return Ok(Reply::OK);
    }
    let settings = client.settings();
    let mode = request.mode(settings.tracking.map(|options| options.mode))?;
    let prefixes = request.add_prefixes(shared.tracking.prefixes(client))?;
    if request.is_broadcast {
        // As in Redis, broadcasts cover all databases.
        let mut databases = shared.node.databases();
        databases.push(settings.database);
        databases.retain(|database| reads_any(&*client.caller(), *database));
        join_all(databases.into_iter().map(|database| shared.tracking.await_watch(database))).await;
    }
    let redirect = request.redirect.as_ref();
    let options = TrackingOptions {
        mode,
        skips_own_writes: request.skips_own_writes,
        redirect: redirect.map(|target| target.id),
    };
    shared.tracking.enable(client, options, prefixes, redirect);
    Ok(Reply::OK)
}

fn caching(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let mut state = session.client.state.lock();
    let options = state.settings.tracking.ok_or(error(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
    ))?;
    match (choice(&mut args, ["NO", "YES"]).ok_or(SYNTAX)?, options.mode) {
        (true, TrackingMode::OptIn) | (false, TrackingMode::OptOut) => {
            state.is_caching_set = true;
            Ok(Reply::OK)
        }
        (true, _) => Err(error("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")),
        (false, _) => Err(error("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")),
    }
}

fn describe(session: &Session, _: Args<'_>) -> Result<Reply> {
    let settings = session.client.settings();
    let is_caching_set = session.client.state.lock().is_caching_set;
    let has_mode = |mode| settings.tracking.is_some_and(|options| options.mode == mode);
    let redirect = settings.redirect();
    let flags = [
        (true, if settings.tracking.is_some() { "on" } else { "off" }),
        (has_mode(TrackingMode::Broadcast), "bcast"),
        (has_mode(TrackingMode::OptIn), "optin"),
        (has_mode(TrackingMode::OptIn) && is_caching_set, "caching-yes"),
        (has_mode(TrackingMode::OptOut), "optout"),
        (has_mode(TrackingMode::OptOut) && is_caching_set, "caching-no"),
        (settings.tracking.is_some_and(|options| options.skips_own_writes), "noloop"),
        (redirect > 0 && target(session, redirect).is_none(), "broken_redirect"),
    ];
    Ok(Reply::record([
        ("flags", Reply::Set(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.into()).collect())),
        ("redirect", redirect.into()),
        ("prefixes", Reply::array(session.shared.tracking.prefixes(&session.client))),
    ]))
}
