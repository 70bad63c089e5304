#include <cstdlib>
#include <mutex>
#include <string>

#include "binding.h"

/** setEnvironmentDefault(name, value) sets a variable of the process unless it has a non-empty value, and returns the value in effect. */
static Napi::Value setEnvironmentDefault(const Napi::CallbackInfo& info) {
  const std::string name = info[0].As<Napi::String>();
  const std::string value = info[1].As<Napi::String>();
  // Several worker threads may start at the same time.
  static std::mutex mutex;
  const std::lock_guard<std::mutex> lock(mutex);
  const char* const current = std::getenv(name.c_str());
  if (current != nullptr && *current != '\0') return Napi::String::New(info.Env(), current);
  if (setenv(name.c_str(), value.c_str(), 1) != 0) throw Napi::Error::New(info.Env(), "cannot set the environment variable " + name);
  return info[1];
}

static Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("setEnvironmentDefault", Napi::Function::New(env, setEnvironmentDefault));
  gradmesh::exportArenas(env, exports);
  gradmesh::exportKernels(env, exports);
  gradmesh::exportCipher(env, exports);
  gradmesh::exportFlush(env, exports);
#if defined(__linux__)
  gradmesh::exportShmAllreduce(env, exports);
  gradmesh::exportTcpAllreduce(env, exports);
  gradmesh::exportBridge(env, exports);
  gradmesh::exportSession(env, exports);
#endif
  return exports;
}

NODE_API_MODULE(gradmesh_core, init)
