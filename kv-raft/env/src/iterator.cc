#include "kv-env/src/iterator.h"

#include "kv-env/src/bridge.rs.h"

namespace kv {

Rows::Rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end,
           const uint64_t* sequence, const IteratorOptions& options)
    : start_(text(start)), end_(text(end)), start_slice_(start_), end_slice_(end_), snapshot_(sequence ? *sequence : 0) {
  rocksdb::ReadOptions read;
  read.snapshot = sequence ? &snapshot_ : nullptr;
  read.iterate_lower_bound = &start_slice_;
  read.iterate_upper_bound = &end_slice_;
  read.max_skippable_internal_keys = options.skipped_max;
  read.fill_cache = options.fills_cache;
  read.allow_unprepared_value = options.omits_blobs;
  iterator_.reset(db.rep->NewIterator(read, table.rep));
}

std::unique_ptr<std::string> Rows::stop_key() const {
  rocksdb::Status status = iterator_->status();
  std::unique_ptr<std::string> key;
  if (status.IsIncomplete()) {
    key = std::make_unique<std::string>();
    status = iterator_->GetProperty("rocksdb.iterator.internal-key", key.get());
  }
  check(status);
  return key;
}

std::unique_ptr<Rows> new_rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end,
                               const uint64_t* sequence, const IteratorOptions& options) {
  return std::make_unique<Rows>(db, table, start, end, sequence, options);
}

}  // namespace kv
