// RocksDB takes filters and file systems only for a whole database. CompactFiles runs on the calling
// thread, so the ones here find their compaction in a thread-local variable, and do nothing in automatic compactions.

#include "kv-env/src/rewrite.h"

#include <algorithm>
#include <string_view>
#include <unordered_set>
#include <vector>

#include "kv-env/src/bridge.rs.h"
#include "rocksdb/compaction_filter.h"

namespace kv {
namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Slice;

struct Running {
  DiskGuard* guard;
  // The hashes of the keys whose blobs move. A collision only moves another blob.
  std::unordered_set<size_t> moved;
  // In a purge, the rows of the whole column family that are not deleted.
  std::unique_ptr<rocksdb::Iterator> visible;
};

thread_local const Running* running = nullptr;

size_t hash(const Slice& key) { return std::hash<std::string_view>{}(key.ToStringView()); }

// Replaces chosen values with themselves, which makes RocksDB write them to a new blob file. RocksDB's own collection
// can move only the oldest blob files.
class BlobMover final : public rocksdb::CompactionFilter {
 public:
  explicit BlobMover(const std::unordered_set<size_t>* moved) : moved_(moved) {}

  Decision FilterBlobByKey(int /*level*/, const Slice& key, std::string*, std::string*) const override {
    return moved_->contains(hash(key)) ? Decision::kUndetermined : Decision::kKeep;
  }

  Decision FilterV2(int /*level*/, const Slice& key, ValueType type, const Slice& value, std::string* new_value,
                    std::string*) const override {
    if (type != ValueType::kValue || !moved_->contains(hash(key))) return Decision::kKeep;
    new_value->assign(value.data(), value.size());
    return Decision::kChangeValue;
  }

  const char* Name() const override { return "BlobMover"; }

 private:
  const std::unordered_set<size_t>* moved_;
};

// Removes the rows that tombstones in other files have deleted, so that one file shrinks without a merge.
class Purger final : public rocksdb::CompactionFilter {
 public:
  explicit Purger(rocksdb::Iterator* visible) : visible_(visible) {}

  Decision FilterBlobByKey(int /*level*/, const Slice& key, std::string*, std::string*) const override {
    return decide(key);
  }

  Decision FilterV2(int /*level*/, const Slice& key, ValueType, const Slice&, std::string*, std::string*) const override {
    return decide(key);
  }

  const char* Name() const override { return "Purger"; }

 private:
  // Keys ascend. One step usually reaches the key, and a seek passes any number of rows of other files.
  Decision decide(const Slice& key) const {
    if (is_before(key)) visible_->Next();
    if (is_before(key)) visible_->Seek(key);
    const bool is_deleted = visible_->Valid() ? visible_->key() != key : visible_->status().ok();
    return is_deleted ? Decision::kRemove : Decision::kKeep;
  }

  bool is_before(const Slice& key) const { return visible_->Valid() && visible_->key().compare(key) < 0; }

  rocksdb::Iterator* visible_;
};

class RewriteFilterFactory final : public rocksdb::CompactionFilterFactory {
 public:
  std::unique_ptr<rocksdb::CompactionFilter> CreateCompactionFilter(
      const rocksdb::CompactionFilter::Context& context) override {
    if (!running) return nullptr;
    // The iterator says nothing about a file that RocksDB has added.
    if (running->visible && context.input_table_properties.size() == 1) {
      return std::make_unique<Purger>(running->visible.get());
    }
    if (running->moved.empty()) return nullptr;
    return std::make_unique<BlobMover>(&running->moved);
  }

  const char* Name() const override { return "RewriteFilterFactory"; }
};

// Fails a write with the status of a cancelled compaction, after which RocksDB deletes the output and stays healthy.
// CompactFiles ignores a cancellation once it runs, and checks for an abort only after each 1,024 rows.
class GuardedFile final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  using FSWritableFileOwnerWrapper::Append;
  using FSWritableFileOwnerWrapper::FSWritableFileOwnerWrapper;
  using FSWritableFileOwnerWrapper::PositionedAppend;

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    if (!may_write(data)) return cancelled();
    return target()->Append(data, options, debug);
  }

  IOStatus PositionedAppend(const Slice& data, uint64_t offset, const IOOptions& options,
                            IODebugContext* debug) override {
    if (!may_write(data)) return cancelled();
    return target()->PositionedAppend(data, offset, options, debug);
  }

 private:
  static bool may_write(const Slice& data) { return !running || running->guard->may_write(data.size()); }

  static IOStatus cancelled() {
    return rocksdb::status_to_io_status(rocksdb::Status::Incomplete(rocksdb::Status::kManualCompactionPaused));
  }
};

}  // namespace

void add_rewrite_filter(rocksdb_options_t& options) {
  options.rep.compaction_filter_factory = std::make_shared<RewriteFilterFactory>();
  // With a filter, RocksDB would rewrite every file once a month.
  options.rep.periodic_compaction_seconds = 0;
}

void guard_output(const std::string& path, std::unique_ptr<rocksdb::FSWritableFile>* file) {
  if (running && (path.ends_with(".sst") || path.ends_with(".blob"))) {
    *file = std::make_unique<GuardedFile>(std::move(*file));
  }
}

bool compact(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const Compaction& compaction,
             uint64_t file_bytes, DiskGuard& guard) {
  const SnapshotNumber snapshot(compaction.purges_through);
  std::string after_file;
  Slice end;
  Running state{&guard, {}, nullptr};
  if (compaction.purges_through > 0) {
    const FileList files = list_files(db, table);
    const auto is_input = [&](const TableFile& file) { return file.number == compaction.files.at(0); };
    const auto file = std::find_if(files.tables.begin(), files.tables.end(), is_input);
    // A newer row would be invisible without being deleted.
    if (file == files.tables.end() || file->last_sequence > compaction.purges_through) return false;
    after_file = text({file->last_key.data(), file->last_key.size()}) + '\0';
    end = after_file;
    state.visible.reset(db.rep->NewIterator(keys_only(snapshot, end), table.rep));
    state.visible->Seek(slice({file->first_key.data(), file->first_key.size()}));
  }
  const std::unordered_set<uint64_t> blob_files(compaction.blob_files.begin(), compaction.blob_files.end());
  std::vector<std::string> paths;
  for (const uint64_t number : compaction.files) {
    paths.push_back(table_path(db, number));
    if (blob_files.empty()) continue;
    read_rows(db, table, paths.back(), [&](const Slice& key, rocksdb::EntryType type, const Slice& value) {
      if (type == rocksdb::kEntryBlobIndex && blob_files.contains(blob_file_of(bytes(value)))) state.moved.insert(hash(key));
    });
  }
  rocksdb::CompactionOptions options;
  options.max_subcompactions = 1;
  if (compaction.level > 0) options.output_file_size_limit = file_bytes;
  running = &state;
  const rocksdb::Status status = db.rep->CompactFiles(options, table.rep, paths, compaction.level);
  running = nullptr;
  if (status.IsAborted() || status.IsManualCompactionPaused() || status.IsShutdownInProgress()) return false;
  check(status);
  return true;
}

}  // namespace kv
