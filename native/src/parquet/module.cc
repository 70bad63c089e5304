// The inner loops of reading Parquet: Snappy, and the hybrid of run-length encoding and bit packing. The input is untrusted, so every
// read and write is checked. native/parquet.ts documents the functions.
#include <napi.h>

#include <algorithm>
#include <cstdint>
#include <cstring>

namespace {

struct Bytes {
  uint8_t* data;
  size_t size;
  size_t elementSize;
};

Bytes bytesOf(const Napi::Value& value) {
  if (!value.IsTypedArray()) throw Napi::TypeError::New(value.Env(), "the argument must be a typed array");
  void* data = nullptr;
  napi_get_typedarray_info(value.Env(), value, nullptr, nullptr, &data, nullptr, nullptr);
  const auto array = value.As<Napi::TypedArray>();
  return {static_cast<uint8_t*>(data), array.ByteLength(), array.ElementSize()};
}

/** Reads a little-endian integer of up to 8 bytes. */
inline uint64_t load(const uint8_t* from, size_t count) {
  uint64_t value = 0;
  if (count > 0) std::memcpy(&value, from, count);
  return value;
}

bool readVarint(const Bytes& input, size_t& at, uint64_t& value) {
  value = 0;
  for (int shift = 0; shift < 35 && at < input.size; shift += 7) {
    const uint8_t byte = input.data[at++];
    value |= uint64_t{byte & 127u} << shift;
    if (byte < 128) return true;
  }
  return false;
}

/** The format is described in https://github.com/google/snappy/blob/main/format_description.txt. */
bool snappy(const Bytes input, const Bytes output) {
  size_t start = 0;
  uint64_t size = 0;
  if (!readVarint(input, start, size) || size != output.size) return false;
  size_t read = start, written = 0;
  while (read < input.size) {
    const uint8_t tag = input.data[read++];
    const size_t kind = tag & 3, readable = input.size - read, writable = output.size - written;
    size_t length = (tag >> 2) + 1;
    uint8_t* const to = output.data + written;
    if (kind == 0) {
      // A copy of a fixed size is much faster, and the next element overwrites the excess.
      if (length <= 16 && readable >= 16 && writable >= 16) std::memcpy(to, input.data + read, 16);
      else {
        const size_t lengthBytes = length > 60 ? length - 60 : 0;
        if (lengthBytes > readable) return false;
        if (lengthBytes > 0) length = load(input.data + read, lengthBytes) + 1;
        read += lengthBytes;
        if (length > readable - lengthBytes || length > writable) return false;
        std::memcpy(to, input.data + read, length);
      }
      read += length;
    } else {
      const size_t distanceBytes = kind == 3 ? 4 : kind;
      if (distanceBytes > readable) return false;
      size_t distance = readable >= 4 ? load(input.data + read, 4) & ((uint64_t{1} << (8 * distanceBytes)) - 1)
                                      : load(input.data + read, distanceBytes);
      read += distanceBytes;
      distance |= kind == 1 ? size_t{tag} >> 5 << 8 : 0;
      length = kind == 1 ? ((tag >> 2) & 7) + 4 : length;
      if (distance == 0 || distance > written || length > writable) return false;
      const uint8_t* const from = to - distance;
      if (distance >= 8 && writable >= length + 8) for (size_t i = 0; i < length; i += 8) std::memcpy(to + i, from + i, 8);
      else for (size_t i = 0; i < length; i++) to[i] = from[i];
    }
    written += length;
  }
  return written == output.size;
}

/** Writes the decoded integers, or their entries in `dictionary` if `LOOK_UP` is set. */
template <typename T, bool LOOK_UP>
bool hybrid(const Bytes input, const size_t width, uint64_t skip, const Bytes output, const Bytes dictionary) {
  T* const out = reinterpret_cast<T*>(output.data);
  const T* const entries = reinterpret_cast<const T*>(dictionary.data);
  const size_t total = output.size / sizeof(T), known = dictionary.size / sizeof(T);
  const uint64_t mask = (uint64_t{1} << width) - 1;
  for (size_t at = 0, filled = 0; filled < total;) {
    uint64_t header = 0;
    if (!readVarint(input, at, header)) return false;
    const bool isPacked = header & 1;
    const uint64_t count = (header >> 1) * (isPacked ? 8 : 1), size = isPacked ? (header >> 1) * width : (width + 7) / 8;
    const uint64_t skipped = std::min(skip, count), taken = std::min<uint64_t>(count - skipped, total - filled);
    // Writers may leave out the padding of the last packed run.
    if ((isPacked ? ((skipped + taken) * width + 7) / 8 : size) > input.size - at) return false;
    if (isPacked) {
      uint64_t bit = at * 8 + skipped * width;
      for (size_t i = filled; i < filled + taken; i++, bit += width) {
        const size_t byte = bit / 8;
        const uint64_t word = byte + 8 <= input.size ? load(input.data + byte, 8) : load(input.data + byte, input.size - byte);
        const uint64_t value = (word >> (bit % 8)) & mask;
        if (LOOK_UP && value >= known) return false;
        out[i] = LOOK_UP ? entries[value] : static_cast<T>(value);
      }
    } else if (taken > 0) {
      const uint64_t value = load(input.data + at, size) & mask;
      if (LOOK_UP && value >= known) return false;
      std::fill_n(out + filled, taken, LOOK_UP ? entries[value] : static_cast<T>(value));
    }
    at += size;
    skip -= skipped;
    filled += taken;
  }
  return true;
}

template <typename T>
bool hybridOf(const Napi::CallbackInfo& info, const Bytes output) {
  const size_t width = info[1].As<Napi::Number>().Uint32Value(), skip = info[2].As<Napi::Number>().Uint32Value();
  if (width > 31) return false;
  if (info[4].IsUndefined()) return hybrid<T, false>(bytesOf(info[0]), width, skip, output, {});
  const Bytes dictionary = bytesOf(info[4]);
  if (dictionary.elementSize != sizeof(T)) throw Napi::TypeError::New(info.Env(), "the dictionary and the output must have one type");
  return hybrid<T, true>(bytesOf(info[0]), width, skip, output, dictionary);
}

Napi::Value decodeHybrid(const Napi::CallbackInfo& info) {
  const Bytes output = bytesOf(info[3]);
  const size_t size = output.elementSize;
  const auto decode = size == 1 ? hybridOf<uint8_t> : size == 2 ? hybridOf<uint16_t> : size == 4 ? hybridOf<uint32_t> : hybridOf<uint64_t>;
  return Napi::Boolean::New(info.Env(), decode(info, output));
}

Napi::Value decompressSnappy(const Napi::CallbackInfo& info) {
  return Napi::Boolean::New(info.Env(), snappy(bytesOf(info[0]), bytesOf(info[1])));
}

Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("decodeHybrid", Napi::Function::New(env, decodeHybrid));
  exports.Set("decompressSnappy", Napi::Function::New(env, decompressSnappy));
  return exports;
}

}  // namespace

NODE_API_MODULE(gradmesh_parquet, init)
