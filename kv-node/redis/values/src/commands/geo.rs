//! The Redis geospatial commands. A geospatial index is a sorted set whose scores encode coordinates as geohashes.

mod search;
mod earth;

use bytes::Bytes;
use kv_resp::Reply;

use self::earth::Point;
use self::search::Form;
use super::commands;
use super::sorted_sets::adding::{self, Flags};
use super::sorted_sets::scores;
use crate::args::Args;
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};
use crate::spec::Keys;

commands! {
    "geoadd" -5 Writes + DenyOom Keys::FIRST => add,
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
        "Adds members with coordinates, or updates their coordinates.";
    "geopos" -2 Reads Keys::FIRST => positions, "key [member ...]", "Returns the coordinates of members.";
    "geohash" -2 Reads Keys::FIRST => hashes, "key [member ...]", "Returns the geohashes of members.";
    "geodist" -4 Reads Keys::FIRST => distance,
        "key member1 member2 [M|KM|FT|MI]", "Computes the distance from one member to another.";
    "geosearch" -7 Reads Keys::FIRST => |db, args| search::run(db, args, Form::Search),
        "key <FROMMEMBER member|FROMLONLAT longitude latitude> <BYRADIUS radius <M|KM|FT|MI>|BYBOX width height \
         <M|KM|FT|MI>> [ASC|DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        "Finds the members within a circle or a box.";
    "geosearchstore" -8 Writes + DenyOom Keys::TWO => |db, args| search::run(db, args, Form::SearchStore),
        "destination source <FROMMEMBER member|FROMLONLAT longitude latitude> <BYRADIUS radius <M|KM|FT|MI>|BYBOX \
         width height <M|KM|FT|MI>> [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
        "Stores the members within a circle or a box under another key.";
    "georadius" -6 Writes + DenyOom + OptionalStore Keys::Found(keys)
        => |db, args| search::run(db, args, Form::AroundPoint),
        "key longitude latitude radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC] \
         [STORE key|STOREDIST key]",
        "Finds or stores the members within a radius of a point.";
    "georadius_ro" -6 Reads Keys::FIRST => |db, args| search::run(db, args, Form::AroundPoint),
        "key longitude latitude radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC]",
        "Finds the members within a radius of a point.";
    "georadiusbymember" -5 Writes + DenyOom + OptionalStore Keys::Found(keys)
        => |db, args| search::run(db, args, Form::AroundMember),
        "key member radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC] \
         [STORE key|STOREDIST key]",
        "Finds or stores the members within a radius of another member.";
    "georadiusbymember_ro" -5 Reads Keys::FIRST => |db, args| search::run(db, args, Form::AroundMember),
        "key member radius <M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC]",
        "Finds the members within a radius of another member.";
}

/// The distance units, in metres.
const UNITS: [(&str, f64); 4] = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];

/// Returns the source key, and the destination of the last STORE or STOREDIST option.
fn keys(words: &[Bytes]) -> Vec<&Bytes> {
    let mut options = words.iter().skip(5);
    let mut destination = None;
    while let Some(word) = options.next() {
        if word.eq_ignore_ascii_case(b"STORE") || word.eq_ignore_ascii_case(b"STOREDIST") {
            destination = options.next();
        }
    }
    words.get(1).into_iter().chain(destination).collect()
}

fn unit(args: &mut Args<'_>) -> Result<f64> {
    let found = UNITS.into_iter().find(|(name, _)| args.keyword(name));
    Ok(found.ok_or(error("ERR unsupported unit provided. please use M, KM, FT, MI"))?.1)
}

fn point(args: &mut Args<'_>) -> Result<Point> {
    let longitude = args.float()?;
    let latitude = args.float()?;
    let point = Some(Point { longitude, latitude }).filter(|point| point.is_on_map());
    point.ok_or_else(|| format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

fn coordinates(score: f64) -> Reply {
    let Point { longitude, latitude } = Point::of_score(score);
    Reply::array([longitude, latitude])
}

fn distance_text(distance: f64) -> Reply {
    format!("{distance:.4}").into()
}

fn add(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut flags = Flags::default();
    let mut members = Vec::new();
    while flags.take_common(&mut args) {}
    if args.is_empty() || !args.rest().len().is_multiple_of(3) || (flags.only_new && flags.only_known) {
        return Err(SYNTAX);
    }
    while !args.is_empty() {
        let score = point(&mut args)?.score();
        members.push((args.take()?.clone(), score));
    }
    adding::add(db, key, flags, &members)
}

fn positions(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    Ok(Reply::array(scores(db, args)?.into_iter().map(|score| score.map_or(Reply::NullArray, coordinates))))
}

fn hashes(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    Ok(Reply::array(scores(db, args)?.into_iter().map(|score| score.map(|score| Point::of_score(score).geohash()))))
}

fn distance(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let named = Args::new(args.name(), args.take_many(3)?);
    let unit = if args.rest().len() == 1 { unit(&mut args)? } else { 1.0 };
    args.end()?;
    let [Some(from), Some(to)] = *scores(db, named)?.as_slice() else { return Ok(Reply::Null) };
    Ok(distance_text(Point::of_score(from).distance(Point::of_score(to)) / unit))
}
