// An iterator with the options and calls that the rocksdb crate lacks (iterator.rs).

#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "kv-env/src/file_system.h"
#include "kv-env/src/handles.h"

namespace kv {

struct IteratorOptions;

// Stands for a snapshot whose handle the rocksdb crate keeps private. An iterator needs only the sequence number.
class SnapshotNumber final : public rocksdb::Snapshot {
 public:
  explicit SnapshotNumber(uint64_t sequence) : sequence_(sequence) {}

  rocksdb::SequenceNumber GetSequenceNumber() const override { return sequence_; }
  int64_t GetUnixTime() const override { return 0; }
  uint64_t GetTimestamp() const override { return 0; }

 private:
  uint64_t sequence_;
};

class Rows {
 public:
  Rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end,
       const uint64_t* sequence, const IteratorOptions& options);

  bool is_at_row() const { return iterator_->Valid(); }
  // These four require a position at a row.
  Bytes key() const { return bytes(iterator_->key()); }
  Bytes value() const { return bytes(iterator_->value()); }
  void next() { iterator_->Next(); }
  void previous() { iterator_->Prev(); }

  void seek(Bytes key) { iterator_->Seek(slice(key)); }
  void seek_for_previous(Bytes key) { iterator_->SeekForPrev(slice(key)); }

  // Returns the key at which the last move reached `skipped_max`, or null if the move was completed. Throws if the move
  // failed.
  std::unique_ptr<std::string> stop_key() const;

 private:
  // The iterator points to these members, so it is destroyed first.
  std::string start_, end_;
  rocksdb::Slice start_slice_, end_slice_;
  SnapshotNumber snapshot_;
  std::unique_ptr<rocksdb::Iterator> iterator_;
};

// A null `sequence` reads the current state.
std::unique_ptr<Rows> new_rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end,
                               const uint64_t* sequence, const IteratorOptions& options);

}  // namespace kv
