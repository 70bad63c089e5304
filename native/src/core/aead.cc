#if defined(__linux__) || defined(__APPLE__)
#include "aead.h"

#include <dlfcn.h>

#include <cstring>
#include <initializer_list>

namespace gradmesh {

namespace {

constexpr size_t NONCE = 12;
/** The values of EVP_CTRL_AEAD_GET_TAG and EVP_CTRL_AEAD_SET_TAG, which have not changed since OpenSSL 1.1. */
constexpr int GET_TAG = 0x10;
constexpr int SET_TAG = 0x11;
constexpr uint64_t REKEY_NONCE = 9007199254740991;

struct OpenSsl {
  void* (*newContext)();
  void (*freeContext)(void*);
  const void* (*aes256gcm)();
  int (*init)(void* context, const void* cipher, void* engine, const uint8_t* key, const uint8_t* nonce, int seal);
  int (*update)(void* context, uint8_t* out, int* written, const uint8_t* in, int length);
  int (*final)(void* context, uint8_t* out, int* written);
  int (*control)(void* context, int what, int number, void* data);
};

template <typename Function>
bool find(Function& function, const char* name) {
  function = reinterpret_cast<Function>(dlsym(RTLD_DEFAULT, name));
  return function != nullptr;
}

/** Returns the OpenSSL functions of this process, or nullptr if any is missing. */
const OpenSsl* openSsl() {
  static OpenSsl found;
  static const bool whole = find(found.newContext, "EVP_CIPHER_CTX_new") && find(found.freeContext, "EVP_CIPHER_CTX_free") &&
                            find(found.aes256gcm, "EVP_aes_256_gcm") && find(found.init, "EVP_CipherInit_ex") &&
                            find(found.update, "EVP_CipherUpdate") && find(found.final, "EVP_CipherFinal_ex") &&
                            find(found.control, "EVP_CIPHER_CTX_ctrl");
  return whole ? &found : nullptr;
}

void wipe(volatile uint8_t* key) {
  for (size_t i = 0; i < Aead::KEY; i++) key[i] = 0;
}

}  // namespace

bool Aead::available() { return openSsl() != nullptr; }

Aead::Aead(const uint8_t* key, uint64_t rekey) : rekey_(rekey) { std::memcpy(key_, key, KEY); }

bool Aead::seal(const uint8_t* text, size_t bytes, uint8_t* sealed) {
  const OpenSsl& ssl = *openSsl();
  int written = 0;
  return next(sealing_, 1) && ssl.update(sealing_, sealed, &written, text, static_cast<int>(bytes)) == 1 &&
         ssl.final(sealing_, sealed + bytes, &written) == 1 && ssl.control(sealing_, GET_TAG, TAG, sealed + bytes) == 1;
}

bool Aead::open(uint8_t* sealed, size_t bytes, uint8_t* text) {
  const OpenSsl& ssl = *openSsl();
  int written = 0;
  return next(opening_, 0) && ssl.update(opening_, text, &written, sealed, static_cast<int>(bytes)) == 1 &&
         ssl.control(opening_, SET_TAG, TAG, sealed + bytes) == 1 && ssl.final(opening_, text + bytes, &written) == 1;
}

bool Aead::next(void*& context, int seal) {
  if (n_ > 0 && n_ % rekey_ == 0 && !rekey()) return false;
  return begin(context, n_++, seal);
}

bool Aead::begin(void*& context, uint64_t n, int seal) {
  uint8_t nonce[NONCE] = {};
  for (int i = 0; i < 8; i++) nonce[NONCE - 1 - i] = static_cast<uint8_t>(n >> (8 * i));
  const OpenSsl& ssl = *openSsl();
  const bool fresh = context == nullptr;
  if (fresh) context = ssl.newContext();
  return context != nullptr && ssl.init(context, fresh ? ssl.aes256gcm() : nullptr, nullptr, fresh ? key_ : nullptr, nonce, seal) == 1;
}

/** Derives the next key by encrypting zeros with the current one. */
bool Aead::rekey() {
  const uint8_t zeros[KEY] = {};
  uint8_t key[KEY];
  int written = 0;
  if (!begin(sealing_, REKEY_NONCE, 1) || openSsl()->update(sealing_, key, &written, zeros, KEY) != 1) return false;
  forget();
  std::memcpy(key_, key, KEY);
  wipe(key);
  return true;
}

void Aead::forget() {
  for (void** context : {&sealing_, &opening_}) {
    if (*context != nullptr) openSsl()->freeContext(*context);
    *context = nullptr;
  }
  wipe(key_);
}

}  // namespace gradmesh
#endif
