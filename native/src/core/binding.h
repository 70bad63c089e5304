#pragma once
#include <napi.h>

#include "../arena.h"

namespace gradmesh {

/** Returns the arena of a handle without retaining it. Throws if the value is not a handle or the arena is closed. */
GradmeshArena* arenaOf(const Napi::Value& handle);

void exportArenas(Napi::Env env, Napi::Object exports);
void exportKernels(Napi::Env env, Napi::Object exports);
void exportShmAllreduce(Napi::Env env, Napi::Object exports);
void exportCipher(Napi::Env env, Napi::Object exports);
void exportFlush(Napi::Env env, Napi::Object exports);
/** These are only available on Linux. */
void exportTcpAllreduce(Napi::Env env, Napi::Object exports);
void exportBridge(Napi::Env env, Napi::Object exports);
void exportSession(Napi::Env env, Napi::Object exports);

}  // namespace gradmesh
