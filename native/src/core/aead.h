#pragma once
// AES-256-GCM by the OpenSSL that this process runs on. Its functions are looked up in the process: its headers do not come with npm.
#include <cstddef>
#include <cstdint>

namespace gradmesh {

/** The messages of one direction of a connection: their number is their nonce, and the key is replaced now and then; native/cipher.ts has the rules. */
class Aead {
 public:
  static constexpr size_t KEY = 32;
  static constexpr size_t TAG = 16;

  /** Whether this process has OpenSSL; nothing else here may be called where it has not. */
  static bool available();

  /** @param rekey - messages under one key, at least 1 */
  Aead(const uint8_t* key, uint64_t rekey);
  Aead(const Aead&) = delete;
  Aead& operator=(const Aead&) = delete;
  ~Aead() { forget(); }

  /** Writes the next message, `bytes` + TAG long, to `sealed`. @returns whether OpenSSL did */
  bool seal(const uint8_t* text, size_t bytes, uint8_t* sealed);
  /** Writes the `bytes` of a message's text to `text`, which may be `sealed`. @returns whether it is the next one of who has the key */
  bool open(uint8_t* sealed, size_t bytes, uint8_t* text);

 private:
  /** Readies a context for the next message; the key is set up once for each direction. */
  bool next(void*& context, int seal);
  bool begin(void*& context, uint64_t n, int seal);
  bool rekey();
  void forget();

  uint8_t key_[KEY];
  /** Number of the next message. */
  uint64_t n_ = 0;
  const uint64_t rekey_;
  void* sealing_ = nullptr;
  void* opening_ = nullptr;
};

}  // namespace gradmesh
