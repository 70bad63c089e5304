#pragma once
// Parses the JavaScript arguments that both allreduce implementations share. Each function throws if its argument is invalid.
#include <napi.h>

#include "shm-allreduce.h"

namespace gradmesh {

constexpr double MAX_FLOATS = 1e13;

inline uint64_t natural(const Napi::Value& value, double most, const char* what) {
  const double number = value.IsNumber() ? value.As<Napi::Number>().DoubleValue() : -1;
  if (!(number >= 0 && number <= most)) throw Napi::TypeError::New(value.Env(), std::string("not ") + what);
  return static_cast<uint64_t>(number);
}

inline const uint8_t* bytesOf(const Napi::Value& value, size_t length, const char* otherwise) {
  if (!value.IsTypedArray() || value.As<Napi::TypedArray>().TypedArrayType() != napi_uint8_array ||
      value.As<Napi::TypedArray>().ByteLength() != length)
    throw Napi::TypeError::New(value.Env(), otherwise);
  return value.As<Napi::Uint8Array>().Data();
}

inline const Kernels& kernelsNamed(const Napi::Value& value) {
  const std::string level = value.ToString();
  for (const Kernels* const* kernels = availableKernels(); *kernels != nullptr; kernels++) if (level == (*kernels)->name) return **kernels;
  throw Napi::TypeError::New(value.Env(), "unknown kernel level: " + level);
}

/** Calls `take(slice, start, end, items)` for each slice of a plan, where `items` is the slice's array property `name`. */
template <typename Take>
void eachSlice(const Napi::Value& plan, const std::string& name, Take take) {
  Napi::Env env = plan.Env();
  if (!plan.IsArray()) throw Napi::TypeError::New(env, "a plan is an array of slices");
  auto list = plan.As<Napi::Array>();
  for (uint32_t i = 0; i < list.Length(); i++) {
    Napi::Value item = list[i];
    if (!item.IsObject()) throw Napi::TypeError::New(env, "a plan is an array of slices");
    auto slice = item.As<Napi::Object>();
    Napi::Value items = slice[name];
    if (!items.IsArray()) throw Napi::TypeError::New(env, "the " + name + " of an allreduce slice must be an array");
    if (items.As<Napi::Array>().Length() > 2 * MAX_RANKS + 4)
      throw Napi::TypeError::New(env, "the " + name + " of an allreduce slice is too long");
    const uint64_t start = natural(slice["start"], MAX_FLOATS, "an offset");
    take(slice, start, natural(slice["end"], MAX_FLOATS, "an offset"), items.As<Napi::Array>());
  }
}

inline void require(Napi::Env env, const Problem& problem) {
  if (!problem.empty()) throw Napi::Error::New(env, problem);
}

}  // namespace gradmesh
