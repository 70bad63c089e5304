#include <cerrno>
#include <sys/mman.h>

#include "binding.h"

namespace gradmesh {

namespace {

/** msync is the only call that makes a part of a file durable. sync_file_range leaves it in the cache of the device. */
class RangeFlush : public Napi::AsyncWorker {
 public:
  RangeFlush(Napi::Promise::Deferred deferred, int descriptor, off_t offset, size_t bytes)
      : AsyncWorker(deferred.Env()), deferred(deferred), descriptor(descriptor), offset(offset), bytes(bytes) {}

 private:
  void Execute() override {
    void* address = mmap(nullptr, bytes, PROT_READ, MAP_SHARED, descriptor, offset);
    // Some file systems cannot map files. The caller's flush of the whole file covers them.
    if (address == MAP_FAILED) return;
    if (msync(address, bytes, MS_SYNC) != 0) error = errno;
    munmap(address, bytes);
  }

  void OnOK() override { deferred.Resolve(Napi::Number::New(Env(), error)); }

  Napi::Promise::Deferred deferred;
  int descriptor;
  off_t offset;
  size_t bytes;
  int error = 0;
};

/** flushRange(descriptor, offset, bytes) resolves to an error number, or 0. */
Napi::Value flushRange(const Napi::CallbackInfo& info) {
  const auto deferred = Napi::Promise::Deferred::New(info.Env());
  const auto number = [&info](size_t index) { return info[index].As<Napi::Number>().Int64Value(); };
  // The worker deletes itself when it has finished.
  (new RangeFlush(deferred, static_cast<int>(number(0)), number(1), static_cast<size_t>(number(2))))->Queue();
  return deferred.Promise();
}

}  // namespace

void exportFlush(Napi::Env env, Napi::Object exports) { exports.Set("flushRange", Napi::Function::New(env, flushRange)); }

}  // namespace gradmesh
