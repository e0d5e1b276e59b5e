// The one call on an iterator that RocksDB's C API lacks (iterator.rs).

#pragma once

#include <memory>
#include <string>

#include "rocksdb/iterator.h"

// The C API's handle of an iterator. RocksDB defines it privately (db/c.cc).
struct rocksdb_iterator_t {
  rocksdb::Iterator* rep;
};

namespace kv {

// Returns the key at which the last move reached `max_skippable_internal_keys`, or null if the move was completed.
// Throws if the move failed.
std::unique_ptr<std::string> stop_key(const rocksdb_iterator_t& iterator);

}  // namespace kv
