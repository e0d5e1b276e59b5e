// The calls on column families that RocksDB's C API lacks (tables.rs). Failures are thrown.

#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "kv-env/src/file_system.h"
#include "kv-env/src/handles.h"

namespace kv {

struct ExternalFile;
struct FileBoundaries;
struct FileList;
struct FileProperties;
struct TableFile;

using RowVisitor = std::function<void(const rocksdb::Slice& key, rocksdb::EntryType type, const rocksdb::Slice& value)>;

// Returns the options of an iterator that reads no blob and fills no cache. They refer to both arguments.
rocksdb::ReadOptions keys_only(const rocksdb::Snapshot& snapshot, const rocksdb::Slice& end);
std::string table_path(const rocksdb_t& db, uint64_t number);
// Visits all rows of an SST file, including tombstones and references to blobs.
void read_rows(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const std::string& path,
               const RowVisitor& visit);

void add_blob_collector(rocksdb_options_t& options);
uint64_t blob_bytes(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end);
void add_sample_collector(rocksdb_options_t& options);
void add_partitioner(rocksdb_options_t& options, rust::Box<FileBoundaries> boundaries);
FileList list_files(const rocksdb_t& db, const rocksdb_column_family_handle_t& table);
FileProperties file_properties(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const TableFile& file,
                               bool may_scan);
bool has_row(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes key, uint64_t sequence,
             rust::Slice<const uint64_t> ignored_files);
// Returns false if the call must be repeated. The files of one column family are adjacent.
bool ingest(const rocksdb_t& db, rust::Slice<const ExternalFile> files);

}  // namespace kv
