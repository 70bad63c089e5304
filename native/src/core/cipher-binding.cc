// Encrypts and decrypts messages with AES-256-GCM directly in the caller's memory. native/cipher.ts documents the calls, and has a fallback
// for Node builds whose OpenSSL cannot be found.
#include <algorithm>
#include <optional>

#include "aead.h"
#include "binding.h"

#if defined(__linux__) || defined(__APPLE__)
namespace gradmesh {

namespace {

constexpr size_t TAG = Aead::TAG;
/** The size of the length prefix of each message. */
constexpr size_t PREFIX = 2;
constexpr size_t MAX_TEXT = 65535 - TAG;
/** The maximum size of one call to OpenSSL. */
constexpr double MAX_BYTES = 1 << 30;
constexpr double MAX_NONCES = 9007199254740991;

struct Bytes {
  uint8_t* data;
  size_t length;
};

Bytes bytesOf(const Napi::Value& value) {
  if (!value.IsTypedArray() || value.As<Napi::TypedArray>().TypedArrayType() != napi_uint8_array)
    throw Napi::TypeError::New(value.Env(), "a cipher argument must be a Uint8Array");
  auto array = value.As<Napi::Uint8Array>();
  return {array.Data(), array.ByteLength()};
}

double natural(const Napi::Value& value, double most) {
  const double number = value.IsNumber() ? value.As<Napi::Number>().DoubleValue() : -1;
  if (!(number >= 0 && number <= most)) throw Napi::TypeError::New(value.Env(), "a cipher argument is not a number or is out of range");
  return number;
}

class Cipher : public Napi::ObjectWrap<Cipher> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "Cipher", {InstanceMethod<&Cipher::seal>("seal"), InstanceMethod<&Cipher::open>("open")});
  }

  /** new Cipher(key, rekey) */
  explicit Cipher(const Napi::CallbackInfo& info) : Napi::ObjectWrap<Cipher>(info) {
    const Bytes key = bytesOf(info[0]);
    if (key.length != Aead::KEY) throw Napi::TypeError::New(info.Env(), "a key has 32 bytes");
    const auto rekey = static_cast<uint64_t>(natural(info[1], MAX_NONCES));
    if (rekey == 0) throw Napi::TypeError::New(info.Env(), "rekey must be at least 1 message");
    aead_.emplace(key.data, rekey);
  }

 private:
  /** seal(text, into, at) returns the offset at which the next message can start. */
  Napi::Value seal(const Napi::CallbackInfo& info) {
    const Bytes text = bytesOf(info[0]);
    const Bytes into = bytesOf(info[1]);
    const auto at = static_cast<size_t>(natural(info[2], MAX_BYTES));
    const size_t messages = text.length == 0 ? 1 : (text.length + MAX_TEXT - 1) / MAX_TEXT;
    if (text.length > MAX_BYTES || at > into.length || into.length - at < text.length + messages * (PREFIX + TAG))
      throw Napi::RangeError::New(info.Env(), "no room for the messages");
    uint8_t* out = into.data + at;
    for (size_t message = 0; message < messages; message++) {
      const size_t start = message * MAX_TEXT;
      const size_t bytes = std::min(text.length - start, MAX_TEXT);
      *out++ = static_cast<uint8_t>((bytes + TAG) >> 8);
      *out++ = static_cast<uint8_t>(bytes + TAG);
      if (!aead_->seal(text.data + start, bytes, out)) throw Napi::Error::New(info.Env(), "OpenSSL failed to encrypt a message");
      out += bytes + TAG;
    }
    return Napi::Number::New(info.Env(), static_cast<double>(out - into.data));
  }

  /** open(data, from, to, into, at) returns whether the messages are authentic. */
  Napi::Value open(const Napi::CallbackInfo& info) {
    const Bytes data = bytesOf(info[0]);
    const auto from = static_cast<size_t>(natural(info[1], MAX_BYTES));
    const auto to = static_cast<size_t>(natural(info[2], MAX_BYTES));
    const Bytes into = bytesOf(info[3]);
    const auto at = static_cast<size_t>(natural(info[4], MAX_BYTES));
    if (from > to || to > data.length) throw Napi::RangeError::New(info.Env(), "no messages in the given range");
    bool authentic = true;
    size_t textAt = at;
    for (size_t start = from; start < to && authentic;) {
      const size_t left = to - start;
      const size_t length = left < PREFIX ? 0 : static_cast<size_t>(data.data[start] << 8 | data.data[start + 1]);
      if (length < TAG || length > left - PREFIX) return Napi::Boolean::New(info.Env(), false);
      const size_t bytes = length - TAG;
      if (textAt > into.length || into.length - textAt < bytes) throw Napi::RangeError::New(info.Env(), "no room for the plaintext");
      authentic = aead_->open(data.data + start + PREFIX, bytes, into.data + textAt);
      textAt += bytes;
      start += PREFIX + length;
    }
    return Napi::Boolean::New(info.Env(), authentic);
  }

  std::optional<Aead> aead_;
};

}  // namespace

void exportCipher(Napi::Env env, Napi::Object exports) {
  if (Aead::available()) exports["Cipher"] = Cipher::define(env);
}

}  // namespace gradmesh
#else
namespace gradmesh {
void exportCipher(Napi::Env, Napi::Object) {}
}  // namespace gradmesh
#endif
