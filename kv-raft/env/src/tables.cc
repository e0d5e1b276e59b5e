#include "kv-env/src/tables.h"

#include <algorithm>
#include <vector>

#include "kv-env/src/bridge.rs.h"
#include "rocksdb/metadata.h"
#include "rocksdb/sst_file_reader.h"
#include "rocksdb/sst_partitioner.h"
#include "rocksdb/table_properties.h"

namespace kv {
namespace {

constexpr const char* kBlobSizes = "kv.blob-sizes";
constexpr const char* kSamples = "kv.samples";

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

void sample(Sampler& sampler, uint64_t offset, const rocksdb::Slice& key, const rocksdb::Slice& value,
            rocksdb::EntryType type) {
  if (type == rocksdb::kEntryRangeDeletion) return;
  sampler.add_row(offset, bytes(key), bytes(value), type == rocksdb::kEntryBlobIndex, type == rocksdb::kEntryDelete);
}

// Records a sample of an SST file's rows (samples.rs).
class SampleCollector final : public rocksdb::TablePropertiesCollector {
 public:
  rocksdb::Status AddUserKey(const rocksdb::Slice& key, const rocksdb::Slice& value, rocksdb::EntryType type,
                             rocksdb::SequenceNumber /*sequence*/, uint64_t file_size) override {
    sample(*sampler_, file_size, key, value, type);
    return rocksdb::Status::OK();
  }

  rocksdb::Status Finish(rocksdb::UserCollectedProperties* properties) override {
    const auto encoded = sampler_->encode();
    properties->emplace(kSamples, text({encoded.data(), encoded.size()}));
    return rocksdb::Status::OK();
  }

  rocksdb::UserCollectedProperties GetReadableProperties() const override { return {}; }
  const char* Name() const override { return "SampleCollector"; }

 private:
  rust::Box<Sampler> sampler_ = new_sampler();
};

class SampleCollectorFactory final : public rocksdb::TablePropertiesCollectorFactory {
 public:
  rocksdb::TablePropertiesCollector* CreateTablePropertiesCollector(Context /*context*/) override {
    return new SampleCollector();
  }

  const char* Name() const override { return "SampleCollectorFactory"; }
};

// Ends the output files of a compaction at the boundaries (boundaries.rs) that lay in its key range when it began.
class Partitioner final : public rocksdb::SstPartitioner {
 public:
  explicit Partitioner(std::vector<std::string> boundaries) : boundaries_(std::move(boundaries)) {}

  rocksdb::PartitionerResult ShouldPartition(const rocksdb::PartitionerRequest& request) override {
    return separates(*request.prev_user_key, *request.current_user_key) ? rocksdb::kRequired : rocksdb::kNotRequired;
  }

  bool CanDoTrivialMove(const rocksdb::Slice& first, const rocksdb::Slice& last) override {
    return !separates(first, last);
  }

  const char* Name() const override { return "Partitioner"; }

 private:
  bool separates(const rocksdb::Slice& lower, const rocksdb::Slice& upper) const {
    const auto above = std::upper_bound(boundaries_.begin(), boundaries_.end(), lower.ToStringView());
    return above != boundaries_.end() && *above <= upper.ToStringView();
  }

  // Ascending.
  std::vector<std::string> boundaries_;
};

class PartitionerFactory final : public rocksdb::SstPartitionerFactory {
 public:
  explicit PartitionerFactory(rust::Box<FileBoundaries> boundaries) : boundaries_(std::move(boundaries)) {}

  std::unique_ptr<rocksdb::SstPartitioner> CreatePartitioner(
      const rocksdb::SstPartitioner::Context& context) const override {
    // The node merges small files on purpose, and would repeat a merge that has left them apart.
    if (context.is_manual_compaction) return nullptr;
    std::vector<std::string> within;
    for (auto key = first_above(context.smallest_user_key);
         !key.empty() && key <= context.largest_user_key.ToStringView(); key = first_above(key)) {
      within.push_back(key);
    }
    if (within.empty()) return nullptr;
    return std::make_unique<Partitioner>(std::move(within));
  }

  const char* Name() const override { return "PartitionerFactory"; }

 private:
  std::string first_above(const rocksdb::Slice& key) const {
    const auto found = boundaries_->first_above(bytes(key));
    return text({found.data(), found.size()});
  }

  rust::Box<FileBoundaries> boundaries_;
};

// An iterator's filter sees only the properties of a file, and those of an ingested file lack its current number.
uint64_t identity(const rocksdb::TableProperties& properties) {
  return std::hash<std::string>{}(properties.db_session_id) ^ properties.orig_file_number;
}

}  // namespace

rocksdb::ReadOptions keys_only(const rocksdb::Snapshot& snapshot, const rocksdb::Slice& end) {
  rocksdb::ReadOptions read;
  read.snapshot = &snapshot;
  read.iterate_upper_bound = &end;
  read.fill_cache = false;
  read.allow_unprepared_value = true;
  return read;
}

std::string table_path(const rocksdb_t& db, uint64_t number) {
  constexpr size_t kDigitsMin = 6;
  const std::string digits = std::to_string(number);
  return db.rep->GetName() + "/" + std::string(kDigitsMin - std::min(digits.size(), kDigitsMin), '0') + digits + ".sst";
}

void read_rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const std::string& path,
               const RowVisitor& visit) {
  rocksdb::SstFileReader reader(db.rep->GetOptions(table.rep));
  check(reader.Open(path));
  const auto rows = reader.NewTableIterator();
  for (rows->SeekToFirst(); rows->Valid(); rows->Next()) {
    rocksdb::ParsedEntryInfo entry{};
    check(reader.ParseTableIteratorKey(rows->key(), &entry));
    visit(entry.user_key, entry.type, rows->value());
  }
  check(rows->status());
}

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

void add_sample_collector(rocksdb_options_t& options) {
  options.rep.table_properties_collector_factories.push_back(std::make_shared<SampleCollectorFactory>());
}

void add_partitioner(rocksdb_options_t& options, rust::Box<FileBoundaries> boundaries) {
  options.rep.sst_partitioner_factory = std::make_shared<PartitionerFactory>(std::move(boundaries));
}

FileList list_files(const rocksdb_t& db, const rocksdb_column_family_handle_t& table) {
  rocksdb::ColumnFamilyMetaData metadata;
  db.rep->GetColumnFamilyMetaData(table.rep, &metadata);
  FileList files;
  for (const auto& file : metadata.blob_files) {
    files.blobs.push_back({file.blob_file_number, file.total_blob_bytes, file.garbage_blob_bytes});
  }
  for (const auto& level : metadata.levels) {
    for (const auto& file : level.files) {
      files.tables.push_back({file.file_number, level.level, file.size, copy_bytes(bytes(file.smallestkey)),
                              copy_bytes(bytes(file.largestkey)), file.smallest_seqno, file.largest_seqno,
                              file.being_compacted});
    }
  }
  return files;
}

FileProperties file_properties(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const TableFile& file,
                               bool may_scan) {
  const std::string first = text({file.first_key.data(), file.first_key.size()});
  const std::string after = first + '\0';
  const rocksdb::Range range(first, after);
  rocksdb::TablePropertiesCollection overlapping;
  check(db.rep->GetPropertiesOfTablesInRange(table.rep, &range, 1, &overlapping));
  const std::string path = table_path(db, file.number);
  const auto found = overlapping.find(path);
  if (found == overlapping.end()) throw std::runtime_error(path + " is not in the database");
  const rocksdb::TableProperties& properties = *found->second;

  FileProperties result{};
  result.identity = identity(properties);
  result.data_bytes = properties.data_size;
  const bool is_zstd = properties.compression_name == "ZSTD";
  result.zstd_data_bytes = is_zstd ? properties.data_size : properties.slow_compression_estimated_data_size;
  result.has_tombstones = properties.num_deletions > 0;
  result.has_range_tombstones = properties.num_range_deletions > 0;
  const auto samples = properties.user_collected_properties.find(kSamples);
  if (samples != properties.user_collected_properties.end()) {
    result.samples = copy_bytes(bytes(samples->second));
    return result;
  }
  result.lacks_samples = !may_scan;
  if (!may_scan) return result;
  // An older build wrote the file. Its offsets are not readable, so all rows are taken to compress equally.
  constexpr size_t kSequenceBytes = 8;
  const uint64_t raw_bytes = std::max<uint64_t>(properties.raw_key_size + properties.raw_value_size, 1);
  const double ratio = static_cast<double>(properties.data_size) / static_cast<double>(raw_bytes);
  auto sampler = new_sampler();
  double offset = 0;
  read_rows(db, table, path, [&](const rocksdb::Slice& key, rocksdb::EntryType type, const rocksdb::Slice& value) {
    sample(*sampler, static_cast<uint64_t>(offset), key, value, type);
    offset += ratio * static_cast<double>(key.size() + kSequenceBytes + value.size());
  });
  result.samples = sampler->encode();
  return result;
}

bool has_row(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes key, uint64_t sequence,
             rust::Slice<const uint64_t> ignored_files) {
  const SnapshotNumber snapshot(sequence);
  const std::string after = text(key) + '\0';
  const rocksdb::Slice end(after);
  rocksdb::ReadOptions read = keys_only(snapshot, end);
  read.table_filter = [&](const rocksdb::TableProperties& properties) {
    return std::find(ignored_files.begin(), ignored_files.end(), identity(properties)) == ignored_files.end();
  };
  const std::unique_ptr<rocksdb::Iterator> rows(db.rep->NewIterator(read, table.rep));
  rows->Seek(slice(key));
  check(rows->status());
  return rows->Valid();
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
