#ifndef GRADMESH_RINGS_BINDING_H
#define GRADMESH_RINGS_BINDING_H
// Passes rings from one part of the addon to another, through JavaScript.
#include <napi.h>

#include <memory>
#include <utility>

#include "rings.h"

namespace gradmesh {

struct RingsHandle {
  static constexpr napi_type_tag TAG{0x6772'6164'6d65'7368, 0x7269'6e67'7320'7631};
  /** It is null once the rings have been taken. */
  Rings* rings;
};

inline Napi::Value lendRings(Napi::Env env, std::unique_ptr<Rings> rings) {
  if (rings->events < 0) throw Napi::Error::New(env, "cannot create an eventfd");
  const auto finalize = [](Napi::Env, RingsHandle* handle) {
    delete handle->rings;
    delete handle;
  };
  const auto external = Napi::External<RingsHandle>::New(env, new RingsHandle{rings.release()}, finalize);
  external.TypeTag(&RingsHandle::TAG);
  return external;
}

inline std::unique_ptr<Rings> takeRings(const Napi::Value& value) {
  const auto external = value.As<Napi::External<RingsHandle>>();
  if (!value.IsExternal() || !external.CheckTypeTag(&RingsHandle::TAG) || external.Data()->rings == nullptr)
    throw Napi::TypeError::New(value.Env(), "not an unused handle of rings");
  return std::unique_ptr<Rings>(std::exchange(external.Data()->rings, nullptr));
}

}  // namespace gradmesh
#endif  // GRADMESH_RINGS_BINDING_H
