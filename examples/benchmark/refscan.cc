// refscan: the baseline of `bkctl bench`. It backs up a TiKV store with librocksdb alone, and
// shares no code with bkctl. Build it with `make refscan`.
//
//   refscan STORE OUT START_TS END_TS THREADS zstd|lz4|snappy|none [REGION_MAP]
//
// STORE is a stopped TiKV's data directory, or its db/ subdirectory. REGION_MAP is the JSON of
// `bkctl regions --db STORE` or of `pd-ctl region`; the default is STORE.regions.json.
//
// Each thread takes one Region at a time. For every key, it finds the version that is visible at
// END_TS, and keeps it if it was committed after START_TS. RocksDB's SstFileWriter writes these
// versions to OUT/N_write.sst and their long values to OUT/N_default.sst. As in a backup, the
// key-value pairs get a CRC64 checksum and each file a SHA-256 hash.
//
// The output is one line: pairs, their bytes, crc64xor, bytes of the SST files, and seconds.
//
// The environment variables REFSCAN_LEVEL (default 1) and REFSCAN_BLOCK_KIB (default 32) set the
// compression level and the block size. The defaults are those of bkctl.
//
// refscan does not read Raft logs, Titan's blob files or encrypted stores, and ignores GC fences.
// Exit codes: 1 failure, 2 invalid argument, 4 a key is locked, 5 the store is corrupt.

#include <openssl/evp.h>
#include <rocksdb/db.h>
#include <rocksdb/sst_file_writer.h>
#include <rocksdb/table.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cerrno>
#include <charconv>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <format>
#include <fstream>
#include <memory>
#include <print>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

namespace {

using rocksdb::Slice;
using std::string;

// ---- Errors ----

enum ExitCode { kFailure = 1, kUsage = 2, kLocked = 4, kCorrupt = 5 };

// Exits without running destructors, because other threads may still use the database.
[[noreturn]] void Fail(ExitCode code, const string& message) {
  fprintf(stderr, "refscan: %s\n", message.c_str());
  std::_Exit(code);
}

void Check(const rocksdb::Status& status, const string& subject) {
  if (status.ok()) return;
  Fail(status.IsCorruption() ? kCorrupt : kFailure, subject + ": " + status.ToString());
}

// ---- Checksums ----

// CRC-64/XZ, as in TiKV's checksums, computed eight bytes at a time.
class Crc64 {
 public:
  Crc64() {
    for (int byte = 0; byte < 256; byte++) {
      uint64_t crc = byte;
      for (int bit = 0; bit < 8; bit++) crc = crc & 1 ? (crc >> 1) ^ kPolynomial : crc >> 1;
      table_[0][byte] = crc;
    }
    for (int row = 1; row < 8; row++) {
      for (int byte = 0; byte < 256; byte++) {
        uint64_t previous = table_[row - 1][byte];
        table_[row][byte] = (previous >> 8) ^ table_[0][previous & 255];
      }
    }
  }

  uint64_t OfPair(Slice key, Slice value) const { return ~Update(Update(~0ULL, key), value); }

 private:
  static constexpr uint64_t kPolynomial = 0xC96C5795D7870F42ULL;

  uint64_t Update(uint64_t crc, Slice data) const {
    const char* at = data.data();
    size_t left = data.size();
    for (; left >= 8; at += 8, left -= 8) {
      uint64_t word;  // Assumes a little-endian processor.
      memcpy(&word, at, 8);
      crc ^= word;
      crc = table_[7][crc & 255] ^ table_[6][(crc >> 8) & 255] ^ table_[5][(crc >> 16) & 255] ^
            table_[4][(crc >> 24) & 255] ^ table_[3][(crc >> 32) & 255] ^
            table_[2][(crc >> 40) & 255] ^ table_[1][(crc >> 48) & 255] ^ table_[0][crc >> 56];
    }
    for (; left; left--) crc = (crc >> 8) ^ table_[0][(crc ^ uint8_t(*at++)) & 255];
    return crc;
  }

  uint64_t table_[8][256];
};

const Crc64 kCrc64;

// Computes a file's SHA-256. The hash is discarded: only its cost matters here.
void HashFile(const string& path) {
  std::ifstream file(path, std::ios::binary);
  std::vector<char> buffer(1 << 20);
  EVP_MD_CTX* context = EVP_MD_CTX_new();
  bool ok = context && EVP_DigestInit_ex(context, EVP_sha256(), nullptr);
  while (ok && (file.read(buffer.data(), buffer.size()) || file.gcount())) {
    ok = EVP_DigestUpdate(context, buffer.data(), file.gcount());
  }
  unsigned char digest[EVP_MAX_MD_SIZE];
  ok = ok && file.eof() && EVP_DigestFinal_ex(context, digest, nullptr);
  EVP_MD_CTX_free(context);
  if (!ok) Fail(kFailure, path + ": cannot compute the SHA-256");
}

// ---- TiKV's formats ----
//
//   column family  key                             value
//   lock           'z' encoded key                 type, primary key, start_ts, ...
//   write          'z' encoded key  ~commit_ts     type, start_ts, optionally 'v' length value
//   default        'z' encoded key  ~start_ts      a value that is too long for the write record

constexpr size_t kTsSize = 8;
constexpr char kPut = 'P', kDelete = 'D', kLock = 'L', kRollback = 'R', kShortValue = 'v';

// Returns the timestamp at the end of a key.
uint64_t DecodeTs(Slice key) {
  uint64_t inverted;
  memcpy(&inverted, key.data() + key.size() - kTsSize, kTsSize);
  return ~std::byteswap(inverted);
}

void AppendTs(uint64_t ts, string* key) {
  uint64_t inverted = std::byteswap(~ts);
  key->append(reinterpret_cast<const char*>(&inverted), kTsSize);
}

// Removes a varint from the start of `input`, and returns it.
uint64_t TakeVarint(Slice* input) {
  uint64_t number = 0;
  for (size_t i = 0; i < std::min<size_t>(input->size(), 10); i++) {
    uint8_t byte = (*input)[i];
    number |= uint64_t(byte & 127) << (7 * i);
    if (byte < 128) {
      input->remove_prefix(i + 1);
      return number;
    }
  }
  Fail(kCorrupt, "a record has an invalid varint");
}

// Removes `size` bytes from the start of `input`, and returns them.
Slice TakeBytes(Slice* input, size_t size) {
  if (size > input->size()) Fail(kCorrupt, "a record is truncated");
  Slice taken(input->data(), size);
  input->remove_prefix(size);
  return taken;
}

// Decodes a memcomparable key: groups of 8 bytes, each followed by 255 minus its padding.
void DecodeKey(Slice encoded, string* raw) {
  raw->clear();
  for (size_t at = 0; at + 9 <= encoded.size(); at += 9) {
    int padding = 255 - uint8_t(encoded[at + 8]);
    if (padding > 8) break;
    raw->append(encoded.data() + at, 8 - padding);
    if (padding) return;
  }
  Fail(kCorrupt, encoded.ToString(true) + " is not a memcomparable key");
}

// ---- The Region map ----

// The bounds of a Region as RocksDB keys.
struct Region {
  string start, end;
};

// Returns the decoded values of all JSON fields called `name`, which must be hexadecimal strings.
std::vector<string> HexFields(const string& json, const string& name) {
  std::vector<string> values;
  const string quoted = '"' + name + '"';
  for (size_t at = 0; (at = json.find(quoted, at)) != string::npos;) {
    size_t open = json.find_first_not_of(": \t\r\n", at + quoted.size());
    bool is_string = open != string::npos && json[open] == '"';
    at = is_string ? json.find('"', open + 1) : string::npos;
    values.emplace_back();
    if (at == string::npos || !Slice(&json[open + 1], at - open - 1).DecodeHex(&values.back())) {
      Fail(kUsage, "the Region map has a " + name + " that is not a hexadecimal string");
    }
  }
  return values;
}

std::vector<Region> ReadRegions(const string& path) {
  std::ifstream file(path);
  if (!file) Fail(kUsage, path + ": cannot read the Region map: " + strerror(errno));
  std::stringstream json;
  json << file.rdbuf();
  std::vector<string> starts = HexFields(json.str(), "start_key");
  std::vector<string> ends = HexFields(json.str(), "end_key");
  if (starts.empty() || starts.size() != ends.size()) {
    Fail(kUsage, path + ": expected Regions that each have a start_key and an end_key");
  }
  std::vector<Region> regions;
  for (size_t i = 0; i < starts.size(); i++) {
    // An empty end key means the end of all data keys, and '{' is the byte after 'z'.
    regions.push_back({"z" + starts[i], ends[i].empty() ? "{" : "z" + ends[i]});
  }
  return regions;
}

// ---- The backup ----

struct Settings {
  string store, out, region_map;
  uint64_t start_ts, end_ts, threads;
  rocksdb::Options sst_options;
};

struct Store {
  rocksdb::DB* db;
  rocksdb::ColumnFamilyHandle *default_cf, *lock_cf, *write_cf;
};

struct Totals {
  std::atomic<uint64_t> pairs{0}, bytes{0}, crc64xor{0}, file_bytes{0};
};

Store OpenStore(string path) {
  if (rocksdb::Env::Default()->FileExists(path + "/db/CURRENT").ok()) path += "/db";
  rocksdb::ColumnFamilyOptions options;
  std::vector<rocksdb::ColumnFamilyDescriptor> families = {
      {"default", options}, {"lock", options}, {"write", options}};
  std::vector<rocksdb::ColumnFamilyHandle*> handles;
  rocksdb::DB* db;
  // TiKV 8.5 lists its WAL files in the MANIFEST. Without this option, RocksDB 7.8 tries to remove
  // that list, and aborts because the database is read-only.
  rocksdb::DBOptions db_options;
  db_options.track_and_verify_wals_in_manifest = true;
  Check(rocksdb::DB::OpenForReadOnly(db_options, path, families, &handles, &db), path);
  return {db, handles[0], handles[1], handles[2]};
}

// An SST file that is created when it gets its first record.
class OutputFile {
 public:
  // The file stays in the page cache, so that hashing it does not read from the disk.
  OutputFile(string path, const rocksdb::Options& options)
      : path_(std::move(path)),
        writer_(rocksdb::EnvOptions(), options, /*column_family=*/nullptr,
                /*invalidate_page_cache=*/false) {}

  void Put(Slice key, Slice value) {
    if (!is_open_) Check(writer_.Open(path_), path_);
    is_open_ = true;
    Check(writer_.Put(key, value), path_);
  }

  // Completes, syncs and hashes the file, and returns its size.
  uint64_t Finish() {
    if (!is_open_) return 0;
    rocksdb::ExternalSstFileInfo info;
    Check(writer_.Finish(&info), path_);
    HashFile(path_);
    return info.file_size;
  }

 private:
  string path_;
  rocksdb::SstFileWriter writer_;
  bool is_open_ = false;
};

// Backs up one Region.
class RegionBackup {
 public:
  RegionBackup(const Settings& settings, const Store& store, const Region& region, size_t number)
      : settings_(settings),
        store_(store),
        start_(region.start),
        end_(region.end),
        write_file_(FilePath(number, "write"), settings.sst_options),
        default_file_(FilePath(number, "default"), settings.sst_options) {
    read_options_.fill_cache = false;
    read_options_.iterate_upper_bound = &end_;
    read_options_.readahead_size = 4 << 20;
  }

  void Run(Totals* totals) {
    CheckLocks();
    CopyVisibleVersions();
    totals->file_bytes += write_file_.Finish() + default_file_.Finish();
    totals->pairs += pairs_;
    totals->bytes += bytes_;
    totals->crc64xor ^= crc64xor_;
  }

 private:
  using Iterator = std::unique_ptr<rocksdb::Iterator>;

  // Up to this many steps of an iterator are tried before a seek, which costs more.
  static constexpr int kStepsBeforeSeek = 8;

  string FilePath(size_t number, const string& family) const {
    return std::format("{}/{}_{}.sst", settings_.out, number, family);
  }

  Iterator NewIterator(rocksdb::ColumnFamilyHandle* family) const {
    return Iterator(store_.db->NewIterator(read_options_, family));
  }

  // Fails if an unfinished transaction could still commit a change at or before END_TS.
  void CheckLocks() const {
    Iterator locks = NewIterator(store_.lock_cf);
    for (locks->Seek(start_); locks->Valid(); locks->Next()) {
      Slice lock = locks->value();
      char type = TakeBytes(&lock, 1)[0];
      if (type != kPut && type != kDelete) continue;
      uint64_t primary_size = TakeVarint(&lock) >> 1;  // A zigzag varint.
      TakeBytes(&lock, primary_size);
      if (TakeVarint(&lock) <= settings_.end_ts) {
        Fail(kLocked, "the key " + locks->key().ToString(true) + " is locked");
      }
    }
    Check(locks->status(), "the lock column family");
  }

  // Reads the versions of each key, newest first, until it finds the one that is visible.
  void CopyVisibleVersions() {
    string finished_key;
    Iterator writes = NewIterator(store_.write_cf);
    for (writes->Seek(start_); writes->Valid(); writes->Next()) {
      Slice versioned_key = writes->key();
      if (versioned_key.size() <= kTsSize) Fail(kCorrupt, "a key has no timestamp");
      Slice key(versioned_key.data(), versioned_key.size() - kTsSize);
      if (key == finished_key) continue;
      uint64_t commit_ts = DecodeTs(versioned_key);
      if (commit_ts > settings_.end_ts) continue;
      if (commit_ts > settings_.start_ts) {
        Slice record = writes->value();
        char type = record.empty() ? 0 : record[0];
        if (type == kLock || type == kRollback) continue;
        if (type != kPut && type != kDelete) Fail(kCorrupt, "a write record has an unknown type");
        // Only an incremental backup needs deletes.
        if (type == kPut || settings_.start_ts) CopyVersion(versioned_key, key, record);
      }
      finished_key.assign(key.data(), key.size());
    }
    Check(writes->status(), "the write column family");
  }

  void CopyVersion(Slice versioned_key, Slice key, Slice record) {
    Slice fields = record, value;
    char type = TakeBytes(&fields, 1)[0];
    uint64_t start_ts = TakeVarint(&fields);
    if (type == kPut && !fields.empty() && fields[0] == kShortValue) {
      uint8_t size = TakeBytes(&fields, 2)[1];
      value = TakeBytes(&fields, size);
    } else if (type == kPut) {
      value = CopyLongValue(key, start_ts);
    }
    write_file_.Put(versioned_key, record);
    key.remove_prefix(1);
    DecodeKey(key, &raw_key_);
    crc64xor_ ^= kCrc64.OfPair(raw_key_, value);
    pairs_++;
    bytes_ += raw_key_.size() + value.size();
  }

  // Copies a value of the default column family, and returns it.
  Slice CopyLongValue(Slice key, uint64_t start_ts) {
    value_key_.assign(key.data(), key.size());
    AppendTs(start_ts, &value_key_);
    if (!values_) values_ = NewIterator(store_.default_cf);
    if (!values_->Valid()) values_->Seek(value_key_);
    for (int steps = 0; values_->Valid() && values_->key().compare(value_key_) < 0; steps++) {
      if (steps < kStepsBeforeSeek) {
        values_->Next();
      } else {
        values_->Seek(value_key_);
      }
    }
    if (!values_->Valid() || values_->key() != value_key_) {
      Check(values_->status(), "the default column family");
      Fail(kCorrupt, "the value of the key " + key.ToString(true) + " is missing");
    }
    default_file_.Put(value_key_, values_->value());
    return values_->value();
  }

  const Settings& settings_;
  const Store& store_;
  Slice start_, end_;
  rocksdb::ReadOptions read_options_;
  OutputFile write_file_, default_file_;
  Iterator values_;
  string raw_key_, value_key_;  // Buffers, reused for every key.
  uint64_t pairs_ = 0, bytes_ = 0, crc64xor_ = 0;
};

// ---- The command line ----

uint64_t ParseNumber(const string& name, const string& text, uint64_t min, uint64_t max) {
  uint64_t number = 0;
  const char* end = text.data() + text.size();
  auto parsed = std::from_chars(text.data(), end, number);
  if (parsed.ec != std::errc() || parsed.ptr != end || number < min || number > max) {
    Fail(kUsage, std::format("{} must be a number from {} to {}, not '{}'", name, min, max, text));
  }
  return number;
}

uint64_t NumberFromEnvironment(const char* name, uint64_t fallback, uint64_t max) {
  const char* text = getenv(name);
  return text ? ParseNumber(name, text, 1, max) : fallback;
}

rocksdb::CompressionType ParseCodec(const string& name) {
  if (name == "zstd") return rocksdb::kZSTD;
  if (name == "lz4") return rocksdb::kLZ4Compression;
  if (name == "snappy") return rocksdb::kSnappyCompression;
  if (name == "none") return rocksdb::kNoCompression;
  Fail(kUsage, "the codec must be zstd, lz4, snappy or none, not '" + name + "'");
}

Settings ParseArguments(int count, char** arguments) {
  if (count != 7 && count != 8) {
    Fail(kUsage, "usage: refscan STORE OUT START_TS END_TS THREADS CODEC [REGION_MAP]");
  }
  Settings settings;
  settings.store = arguments[1];
  settings.out = arguments[2];
  settings.start_ts = ParseNumber("START_TS", arguments[3], 0, UINT64_MAX);
  settings.end_ts = ParseNumber("END_TS", arguments[4], 0, UINT64_MAX);
  settings.threads = ParseNumber("THREADS", arguments[5], 1, 1024);
  settings.sst_options.compression = ParseCodec(arguments[6]);
  settings.sst_options.compression_opts.level = NumberFromEnvironment("REFSCAN_LEVEL", 1, 22);
  settings.region_map = count == 8 ? arguments[7] : settings.store + ".regions.json";

  rocksdb::BlockBasedTableOptions table;
  table.block_size = NumberFromEnvironment("REFSCAN_BLOCK_KIB", 32, 1 << 20) << 10;
  table.format_version = 5;
  table.checksum = rocksdb::kCRC32c;
  settings.sst_options.table_factory.reset(rocksdb::NewBlockBasedTableFactory(table));
  return settings;
}

}  // namespace

int main(int count, char** arguments) {
  const Settings settings = ParseArguments(count, arguments);
  const std::vector<Region> regions = ReadRegions(settings.region_map);
  Check(rocksdb::Env::Default()->CreateDirIfMissing(settings.out), settings.out);

  const auto started = std::chrono::steady_clock::now();
  const Store store = OpenStore(settings.store);
  Totals totals;
  std::atomic<size_t> next_region{0};
  std::vector<std::thread> threads;
  for (uint64_t i = 0; i < settings.threads; i++) {
    threads.emplace_back([&] {
      for (size_t number; (number = next_region++) < regions.size();) {
        RegionBackup(settings, store, regions[number], number).Run(&totals);
      }
    });
  }
  for (std::thread& thread : threads) thread.join();
  const std::chrono::duration<double> elapsed = std::chrono::steady_clock::now() - started;

  std::println("{} {} {} {} {:.3f}", totals.pairs.load(), totals.bytes.load(),
               totals.crc64xor.load(), totals.file_bytes.load(), elapsed.count());
  return 0;
}
