//! Finds the members of a geospatial index within a circle or a box: GEOSEARCH and the older GEORADIUS commands.

use bytes::Bytes;
use kv_resp::Reply;

use super::earth::{Area, Point, Shape};
use super::{coordinates, distance_text, point, unit};
use crate::args::{Args, float};
use crate::commands::sorted_sets::adding::raise;
use crate::commands::sorted_sets::scored::{SortedSet, store};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};

/// Members are read in chunks of this size, so that ANY can stop early.
const STEP: u64 = 256;

/// The syntax variant of a search command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Search,
    SearchStore,
    AroundPoint,
    AroundMember,
}

#[derive(Clone, Copy)]
enum Centre {
    Member(Point),
    Given(Point),
}

#[derive(Default)]
struct Query<'a> {
    centre: Option<Centre>,
    /// The shape, and its unit in metres.
    shape: Option<(Shape, f64)>,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    is_descending: Option<bool>,
    count: Option<usize>,
    takes_any: bool,
    destination: Option<&'a Bytes>,
    stores_distance: bool,
}

struct GeoMatch {
    member: Bytes,
    score: f64,
    /// The distance from the centre, in the unit of the search.
    distance: f64,
}

impl<'a> Query<'a> {
    fn parse(&mut self, args: &mut Args<'a>, form: Form, set: &mut Option<SortedSet<'_>>) -> Result<()> {
        match form {
            Form::AroundPoint => (self.centre, self.shape) = (Some(Centre::Given(point(args)?)), Some(circle(args)?)),
            Form::AroundMember if set.is_none() => drop(args.take_many(3)?),
            Form::AroundMember => (self.centre, self.shape) = (Some(member(args, set)?), Some(circle(args)?)),
            Form::Search | Form::SearchStore => {}
        }
        let is_search = matches!(form, Form::Search | Form::SearchStore);
        while !args.is_empty() {
            if !(self.take_output(args)? || self.take_store(args, form)? || (is_search && self.take_area(args, set)?)) {
                return Err(SYNTAX);
            }
        }
        self.check(is_search, &args.name().to_uppercase())
    }

    fn take_output(&mut self, args: &mut Args<'_>) -> Result<bool> {
        if args.keyword("ASC") {
            self.is_descending = Some(false);
        } else if args.keyword("DESC") {
            self.is_descending = Some(true);
        } else if args.keyword("COUNT") {
            let count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
            self.count = Some(count.ok_or(error("ERR COUNT must be > 0"))?);
        } else {
            let flags = [
                ("WITHDIST", &mut self.with_distance),
                ("WITHHASH", &mut self.with_hash),
                ("WITHCOORD", &mut self.with_coordinates),
                ("ANY", &mut self.takes_any),
            ];
            return Ok(raise(args, flags));
        }
        Ok(true)
    }

    fn take_store(&mut self, args: &mut Args<'a>, form: Form) -> Result<bool> {
        let names_key = matches!(form, Form::AroundPoint | Form::AroundMember) && !args.name().ends_with("_ro");
        let stores_distance = (names_key || form == Form::SearchStore) && args.keyword("STOREDIST");
        if !(stores_distance || (names_key && args.keyword("STORE"))) {
            return Ok(false);
        }
        self.stores_distance = stores_distance;
        if names_key {
            self.destination = Some(args.take()?);
        }
        Ok(true)
    }

    fn take_area(&mut self, args: &mut Args<'_>, set: &mut Option<SortedSet<'_>>) -> Result<bool> {
        let following = args.rest().len().saturating_sub(1);
        if !matches!(self.centre, Some(Centre::Given(_))) && args.keyword("FROMMEMBER") {
            self.centre = Some(member(args, set)?);
        } else if following >= 2 && !matches!(self.centre, Some(Centre::Member(_))) && args.keyword("FROMLONLAT") {
            self.centre = Some(Centre::Given(point(args)?));
        } else if following >= 2 && !matches!(self.shape, Some((Shape::Box { .. }, _))) && args.keyword("BYRADIUS") {
            self.shape = Some(circle(args)?);
        } else if following >= 3 && !matches!(self.shape, Some((Shape::Circle { .. }, _))) && args.keyword("BYBOX") {
            self.shape = Some(rectangle(args)?);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn check(&self, is_search: bool, name: &str) -> Result<()> {
        if self.destination.is_some() && self.has_details() {
            let what = if is_search { name } else { "STORE option in GEORADIUS" };
            Err(format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options").into())
        } else if is_search && self.centre.is_none() {
            Err(format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}").into())
        } else if is_search && self.shape.is_none() {
            Err(format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {name}").into())
        } else if self.takes_any && self.count.is_none() {
            Err(error("ERR the ANY argument requires COUNT argument"))
        } else {
            Ok(())
        }
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_hash || self.with_coordinates
    }

    fn find(&self, set: Option<SortedSet<'_>>) -> Result<Vec<GeoMatch>> {
        let (Some(mut set), Some(Centre::Member(centre) | Centre::Given(centre)), Some((shape, unit))) =
            (set, self.centre, self.shape)
        else {
            return Ok(Vec::new());
        };
        let enough = self.count.filter(|_| self.takes_any).unwrap_or(usize::MAX);
        let mut found = within(&mut set, &Area { centre, shape, unit }, enough)?;
        // COUNT without ANY implies nearest first.
        match self.is_descending.or((self.count.is_some() && !self.takes_any).then_some(false)) {
            Some(false) => found.sort_by(|left, right| left.distance.total_cmp(&right.distance)),
            Some(true) => found.sort_by(|left, right| right.distance.total_cmp(&left.distance)),
            None => {}
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        Ok(found)
    }

    fn reply(&self, GeoMatch { member, score, distance }: GeoMatch) -> Reply {
        if !self.has_details() {
            return member.into();
        }
        let parts = [
            Some(member.into()),
            self.with_distance.then(|| distance_text(distance)),
            self.with_hash.then_some(Reply::Integer(score as i64)),
            self.with_coordinates.then(|| coordinates(score)),
        ];
        Reply::array(parts.into_iter().flatten())
    }
}

/// Parses a member as the centre. If the key does not exist, the centre is arbitrary, because nothing will be found.
fn member(args: &mut Args<'_>, set: &mut Option<SortedSet<'_>>) -> Result<Centre> {
    let member = args.take()?;
    let Some(set) = set else { return Ok(Centre::Member(Point::default())) };
    let score = set.score(member)?.ok_or(error("ERR could not decode requested zset member"))?;
    Ok(Centre::Member(Point::of_score(score)))
}

fn circle(args: &mut Args<'_>) -> Result<(Shape, f64)> {
    let radius = float(args.take()?).ok_or(error("ERR need numeric radius"))?;
    if radius < 0.0 {
        return Err(error("ERR radius cannot be negative"));
    }
    Ok((Shape::Circle { radius }, unit(args)?))
}

fn rectangle(args: &mut Args<'_>) -> Result<(Shape, f64)> {
    let width = float(args.take()?).ok_or(error("ERR need numeric width"))?;
    let height = float(args.take()?).ok_or(error("ERR need numeric height"))?;
    if width < 0.0 || height < 0.0 {
        return Err(error("ERR height or width cannot be negative"));
    }
    Ok((Shape::Box { width, height }, unit(args)?))
}

/// Scans the covering cells until `enough` members have been found.
fn within(set: &mut SortedSet<'_>, area: &Area, enough: usize) -> Result<Vec<GeoMatch>> {
    let mut found = Vec::new();
    for scores in area.scores() {
        let start = set.below_score(scores.start, false)?;
        let end = set.below_score(scores.end, false)?;
        for first in (start..end).step_by(STEP as usize) {
            for (member, score) in set.range(first..end.min(first + STEP))? {
                let metres = area.reach(Point::of_score(score));
                found.extend(metres.map(|metres| GeoMatch { member, score, distance: metres / area.unit }));
                if found.len() == enough {
                    return Ok(found);
                }
            }
        }
    }
    Ok(found)
}

pub(super) fn run(db: &mut Db, mut args: Args<'_>, form: Form) -> Result<Reply> {
    let destination = if form == Form::SearchStore { Some(args.take()?) } else { None };
    let mut query = Query { destination, ..Query::default() };
    let mut set = SortedSet::of(db, args.take()?)?;
    query.parse(&mut args, form, &mut set)?;
    let found = query.find(set)?.into_iter();
    let Some(destination) = query.destination else { return Ok(Reply::array(found.map(|one| query.reply(one)))) };
    let members = found.map(|one| (one.member, if query.stores_distance { one.distance } else { one.score }));
    let event = if form == Form::SearchStore { "geosearchstore" } else { "georadiusstore" };
    Ok(store(db, destination, &members.collect::<Vec<_>>(), event)?.into())
}
