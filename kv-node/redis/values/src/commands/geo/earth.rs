//! Geometry for the geospatial commands: distances on a sphere, the geohash grid, and the cells that cover a search
//! area.
//!
//! Invariants:
//! - A score interleaves the column and row bits of a cell in the finest grid (Z-order), so every coarser cell is one
//!   contiguous range of scores.
//! - Floating-point operations run in the same order as in Redis, so that scores and distances are bit-identical.

use std::ops::Range;

/// The Earth's radius in metres.
const RADIUS: f64 = 6_372_797.560_856;
/// Half the width of the Mercator map, in metres.
const HALF_MAP: f64 = 20_037_726.37;
const LONGITUDE_MAX: f64 = 180.0;
/// The latitude limit of the Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The number of bits per axis in the finest grid.
const FINEST: u32 = 26;
/// The steps east and north to a cell's neighbours, in the order in which a search reads them.
const AROUND: [(i32, i32); 8] = [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];

/// Coordinates in degrees.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn is_on_map(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the centre of the cell that a score encodes.
    pub(super) fn of_score(score: f64) -> Self {
        let bits = if score < 0.0 { (score as i64).cast_unsigned() } else { score as u64 };
        let cell = Cell { column: gather(bits >> 1), row: gather(bits), depth: FINEST };
        let middle = |span: Range<f64>, most: f64| ((span.start + span.end) / 2.0).clamp(-most, most);
        Self { longitude: middle(cell.longitudes(), LONGITUDE_MAX), latitude: middle(cell.latitudes(), LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> f64 {
        Cell::at(self, FINEST, LATITUDE_MAX).number() as f64
    }

    /// Returns the standard geohash, whose grid extends to the poles. The eleventh character is always 0, because a
    /// score has no bits for it.
    pub(super) fn geohash(self) -> String {
        let number = Cell::at(self, FINEST, 90.0).number();
        let letter = |at: u32| "0123456789bcdefghjkmnpqrstuvwxyz".chars().nth((number >> (47 - 5 * at)) as usize % 32);
        (0..10).filter_map(letter).chain(['0']).collect()
    }

    /// Returns the distance in metres, using the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let from = self.latitude.to_radians();
        let to = other.latitude.to_radians();
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return RADIUS * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        2.0 * RADIUS * (along * along + from.cos() * to.cos() * across * across).sqrt().min(1.0).asin()
    }
}

/// A cell of the grid with `depth` bits per axis.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Cell {
    column: u32,
    row: u32,
    depth: u32,
}

impl Cell {
    fn at(point: Point, depth: u32, latitude_max: f64) -> Self {
        let index = |degrees: f64, most: f64| ((degrees + most) / (2.0 * most) * f64::from(1 << depth)) as u32;
        Self { column: index(point.longitude, LONGITUDE_MAX), row: index(point.latitude, latitude_max), depth }
    }

    fn number(self) -> u64 {
        spread(self.column) << 1 | spread(self.row)
    }

    fn scores(self) -> Range<f64> {
        let score = |number: u64| (number << (2 * (FINEST - self.depth))) as f64;
        score(self.number())..score(self.number() + 1)
    }

    fn longitudes(self) -> Range<f64> {
        self.span(self.column, LONGITUDE_MAX)
    }

    fn latitudes(self) -> Range<f64> {
        self.span(self.row, LATITUDE_MAX)
    }

    fn span(self, index: u32, most: f64) -> Range<f64> {
        let edge = |index: f64| index / f64::from(1 << self.depth) * (2.0 * most) - most;
        edge(index.into())..edge(f64::from(index) + 1.0)
    }

    /// Returns a neighbouring cell, wrapping around the edges of the map.
    fn moved(self, east: i32, north: i32) -> Self {
        let step = |index: u32, by| if by == 0 { index } else { index.wrapping_add_signed(by) % (1 << self.depth) };
        Self { column: step(self.column, east), row: step(self.row, north), ..self }
    }
}

/// Bit n becomes bit 2n.
fn spread(bits: u32) -> u64 {
    (0..32).fold(0, |all, at| all | u64::from(bits >> at & 1) << (2 * at))
}

/// Bit 2n becomes bit n.
fn gather(bits: u64) -> u32 {
    (0..32).fold(0, |all, at| all | ((bits >> (2 * at) & 1) as u32) << at)
}

/// The shape of a search area, in the area's unit.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// The area of a search.
pub(super) struct Area {
    pub(super) centre: Point,
    pub(super) shape: Shape,
    /// The length of the search's unit in metres.
    pub(super) unit: f64,
}

impl Area {
    /// Returns a point's distance from the centre in metres, or `None` if it is outside the area.
    pub(super) fn reach(&self, point: Point) -> Option<f64> {
        let distance = self.centre.distance(point);
        let is_within = match self.shape {
            Shape::Circle { radius } => distance <= radius * self.unit,
            Shape::Box { width, height } => {
                let corner = Point { longitude: self.centre.longitude, ..point };
                corner.distance(self.centre) <= height * self.unit / 2.0
                    && point.distance(corner) <= width * self.unit / 2.0
            }
        };
        is_within.then_some(distance)
    }

    /// Returns the score ranges of the centre's cell and of the neighbours that the area overlaps.
    pub(super) fn scores(&self) -> Vec<Range<f64>> {
        let (longitudes, latitudes) = self.bounds();
        let mut middle = Cell::at(self.centre, self.depth(), LATITUDE_MAX);
        let falls_short = middle.moved(0, 1).latitudes().end < latitudes.end
            || middle.moved(0, -1).latitudes().start > latitudes.start
            || middle.moved(1, 0).longitudes().end < longitudes.end
            || middle.moved(-1, 0).longitudes().start > longitudes.start;
        if falls_short && middle.depth > 1 {
            middle = Cell::at(self.centre, middle.depth - 1, LATITUDE_MAX);
        }
        let ends_before = |step: i32, own: Range<f64>, wanted: &Range<f64>| {
            middle.depth > 1 && ((step < 0 && own.start < wanted.start) || (step > 0 && own.end > wanted.end))
        };
        let mut cells = vec![middle];
        for (east, north) in AROUND {
            let is_spared = ends_before(east, middle.longitudes(), &longitudes)
                || ends_before(north, middle.latitudes(), &latitudes);
            if !is_spared && !cells.contains(&middle.moved(east, north)) {
                cells.push(middle.moved(east, north));
            }
        }
        cells.into_iter().map(Cell::scores).collect()
    }

    /// Returns the bounding box as longitudes and latitudes. The width is measured at the edge nearest to a pole.
    fn bounds(&self) -> (Range<f64>, Range<f64>) {
        let (across, along) = match self.shape {
            Shape::Circle { radius } => (radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let Point { longitude, latitude } = self.centre;
        let north = (along * self.unit / RADIUS).to_degrees();
        let east = (across * self.unit / RADIUS / (latitude.abs() + north).to_radians().cos()).to_degrees();
        (longitude - east..longitude + east, latitude - north..latitude + north)
    }

    /// Returns the grid depth whose cells are about as large as the area. Cells get narrower towards the poles.
    fn depth(&self) -> u32 {
        let radius = match self.shape {
            Shape::Circle { radius } => radius,
            Shape::Box { width, height } => (width / 2.0).hypot(height / 2.0),
        };
        let doublings = (0..32).take_while(|times| radius * self.unit * 2_f64.powi(*times) < HALF_MAP).count();
        let narrower = [66.0, 80.0].into_iter().filter(|from| self.centre.latitude.abs() > *from).count();
        (doublings.saturating_sub(1 + narrower) as u32).clamp(1, FINEST)
    }
}
