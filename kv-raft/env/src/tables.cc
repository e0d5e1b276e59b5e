#include "kv-env/src/tables.h"

#include <vector>

#include "kv-env/src/bridge.rs.h"
#include "rocksdb/metadata.h"
#include "rocksdb/table_properties.h"

namespace kv {
namespace {

constexpr const char* kBlobSizes = "kv.blob-sizes";

// Records the sizes of the blobs that an SST file refers to (blob_sizes.rs), and marks the file for compaction if it may
// hide much garbage in deeper levels. RocksDB ignores the mark in the last level.
class BlobCollector final : public rocksdb::TablePropertiesCollector {
 public:
  rocksdb::Status AddUserKey(const rocksdb::Slice& key, const rocksdb::Slice& value, rocksdb::EntryType type,
                             rocksdb::SequenceNumber /*sequence*/, uint64_t /*file_size*/) override {
    if (type == rocksdb::kEntryBlobIndex) sizes_->add(bytes(key), bytes(value));
    if (type == rocksdb::kEntryRangeDeletion) has_range_tombstone_ = true;
    return rocksdb::Status::OK();
  }

  rocksdb::Status Finish(rocksdb::UserCollectedProperties* properties) override {
    const Bytes encoded = sizes_->finish();
    if (!encoded.empty()) properties->emplace(kBlobSizes, text(encoded));
    return rocksdb::Status::OK();
  }

  rocksdb::UserCollectedProperties GetReadableProperties() const override { return {}; }
  const char* Name() const override { return "BlobCollector"; }
  bool NeedCompact() const override { return has_range_tombstone_ || sizes_->is_large(); }

 private:
  rust::Box<BlobSizes> sizes_ = new_blob_sizes();
  bool has_range_tombstone_ = false;
};

class BlobCollectorFactory final : public rocksdb::TablePropertiesCollectorFactory {
 public:
  rocksdb::TablePropertiesCollector* CreateTablePropertiesCollector(Context /*context*/) override {
    return new BlobCollector();
  }

  const char* Name() const override { return "BlobCollectorFactory"; }
};

}  // namespace

void add_blob_collector(rocksdb_options_t& options) {
  options.rep.table_properties_collector_factories.push_back(std::make_shared<BlobCollectorFactory>());
}

uint64_t blob_bytes(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end) {
  const rocksdb::Range range(slice(start), slice(end));
  rocksdb::TablePropertiesCollection files;
  check(db.rep->GetPropertiesOfTablesInRange(table.rep, &range, 1, &files));
  uint64_t sum = 0;
  for (const auto& [name, properties] : files) {
    const auto& collected = properties->user_collected_properties;
    const auto sizes = collected.find(kBlobSizes);
    if (sizes != collected.end()) sum += blob_bytes_between(bytes(sizes->second), start, end);
  }
  return sum;
}

BlobFiles blob_files(const rocksdb_t& db, const rocksdb_column_family_handle_t& table) {
  rocksdb::ColumnFamilyMetaData metadata;
  db.rep->GetColumnFamilyMetaData(table.rep, &metadata);
  BlobFiles files;
  for (const auto& file : metadata.blob_files) {
    files.blobs.push_back({file.blob_file_number, file.total_blob_bytes, file.garbage_blob_bytes});
  }
  for (const auto& level : metadata.levels) {
    for (const auto& file : level.files) {
      if (file.oldest_blob_file_number == 0) continue;
      files.referrers.push_back(
          {file.file_number, level.level, file.size, file.oldest_blob_file_number, file.being_compacted});
    }
  }
  return files;
}

bool ingest(const rocksdb_t& db, rust::Slice<const ExternalFile> files) {
  std::vector<rocksdb::IngestExternalFileArg> tables;
  for (const auto& file : files) {
    if (tables.empty() || tables.back().column_family != file.table->rep) {
      tables.emplace_back();
      tables.back().column_family = file.table->rep;
      tables.back().options.move_files = true;
    }
    tables.back().external_files.emplace_back(file.path.begin(), file.path.end());
  }
  const rocksdb::Status status = db.rep->IngestExternalFiles(tables);
  if (status.IsTryAgain()) return false;
  check(status);
  return true;
}

}  // namespace kv
