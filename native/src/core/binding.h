#pragma once
#include <napi.h>

#include "../arena.h"

namespace gradmesh {

/** The arena behind a handle, not retained; an exception when it is none or closed. */
GradmeshArena* arenaOf(const Napi::Value& handle);

void exportArenas(Napi::Env env, Napi::Object exports);
void exportKernels(Napi::Env env, Napi::Object exports);
void exportHostSum(Napi::Env env, Napi::Object exports);
void exportCipher(Napi::Env env, Napi::Object exports);
/** On Linux only. */
void exportLaneSum(Napi::Env env, Napi::Object exports);
void exportSession(Napi::Env env, Napi::Object exports);

}  // namespace gradmesh
