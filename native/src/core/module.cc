#include "binding.h"

static Napi::Object init(Napi::Env env, Napi::Object exports) {
  gradmesh::exportArenas(env, exports);
  gradmesh::exportKernels(env, exports);
  gradmesh::exportCipher(env, exports);
#if defined(__linux__)
  gradmesh::exportHostSum(env, exports);
  gradmesh::exportLaneSum(env, exports);
  gradmesh::exportSession(env, exports);
#endif
  return exports;
}

NODE_API_MODULE(gradmesh_core, init)
