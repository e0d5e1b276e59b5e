//! Commands that read many pages announce them, so that a node can read them from disk concurrently.

use std::cell::{Cell, RefCell};

use super::*;
use crate::rows::{Among, Position, Row};

/// Counts the reads that a node with empty caches would make one after another: a hint costs one for all its pages.
struct ColdRows {
    memory: Memory,
    expected: RefCell<Vec<Bytes>>,
    cached: RefCell<Vec<Bytes>>,
    waits: Cell<usize>,
}

impl Rows for ColdRows {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        let mut cached = self.cached.borrow_mut();
        if !cached.contains(key) {
            self.waits.update(|waits| waits + 1);
            cached.extend(self.expected.take());
        }
        self.memory.get(key)
    }

    fn expect_pages(&self, keys: Vec<Bytes>) {
        self.expected.replace(keys);
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.memory.keys(among, from, most)
    }
}

#[test]
fn ranges_and_long_strings_announce_their_pages() {
    let memory = Memory::default();
    large_list(&memory, "list");
    memory.run(&format!("SET string {}", "x".repeat(3 << 20)));
    for line in ["LRANGE list 0 -1", "GET string", "BITCOUNT string"] {
        let (expected, cached, waits) = Default::default();
        let rows = Rc::new(ColdRows { memory: memory.clone(), expected, cached, waits });
        evaluate(&[job_batch(&[line])], &(Rc::clone(&rows) as Rc<dyn Rows>), &Context::default()).unwrap();
        let (pages, waits) = (rows.cached.borrow().len(), rows.waits.get());
        assert!(pages >= 8 * waits, "{line}: {waits} waits for {pages} announced pages");
    }
}
