#pragma once
// AES-256-GCM with the OpenSSL that this process already uses. Its functions are looked up at run time, because its headers are not
// available from npm.
#include <cstddef>
#include <cstdint>

namespace gradmesh {

/**
 * Encrypts or decrypts one direction of a connection. A message's sequence number is its nonce, and the key is replaced periodically.
 * native/cipher.ts describes the rules.
 */
class Aead {
 public:
  static constexpr size_t KEY = 32;
  static constexpr size_t TAG = 16;

  /** Returns whether this process has OpenSSL. If it does not, nothing else in this class may be called. */
  static bool available();

  /** @param rekey - the number of messages per key, at least 1 */
  Aead(const uint8_t* key, uint64_t rekey);
  Aead(const Aead&) = delete;
  Aead& operator=(const Aead&) = delete;
  ~Aead() { forget(); }

  /** Encrypts the next message into `sealed`, which takes `bytes` + TAG bytes. @returns whether OpenSSL succeeded */
  bool seal(const uint8_t* text, size_t bytes, uint8_t* sealed);
  /**
   * Decrypts `bytes` bytes of plaintext into `text`, which may equal `sealed`.
   *
   * @returns whether the message is authentic and is the next one in sequence
   */
  bool open(uint8_t* sealed, size_t bytes, uint8_t* text);

 private:
  /** Prepares a context for the next message. The key is set up once for each direction. */
  bool next(void*& context, int seal);
  bool begin(void*& context, uint64_t n, int seal);
  bool rekey();
  void forget();

  uint8_t key_[KEY];
  /** The sequence number of the next message. */
  uint64_t n_ = 0;
  const uint64_t rekey_;
  void* sealing_ = nullptr;
  void* opening_ = nullptr;
};

}  // namespace gradmesh
