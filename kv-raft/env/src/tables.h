// The calls on column families that RocksDB's C API lacks (tables.rs). Failures are thrown.

#pragma once

#include <cstdint>

#include "kv-env/src/file_system.h"
#include "kv-env/src/handles.h"

namespace kv {

struct BlobFiles;
struct ExternalFile;

void add_blob_collector(rocksdb_options_t& options);
uint64_t blob_bytes(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, Bytes start, Bytes end);
BlobFiles blob_files(const rocksdb_t& db, const rocksdb_column_family_handle_t& table);
// Returns false if the call must be repeated. The files of one column family are adjacent.
bool ingest(const rocksdb_t& db, rust::Slice<const ExternalFile> files);

}  // namespace kv
