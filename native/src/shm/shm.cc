// The JavaScript binding of a pair of rings. The checks here only prevent invalid memory accesses; native/shm.ts documents the rest.
#include <climits>
#include <memory>
#include <string>

#include <napi.h>

#include "../calls.h"
#include "../rings-binding.h"
#include "link.h"

namespace {

using gradmesh::RING_START;
using gradmesh::ringSized;
using gradmesh::SEALED_TOKEN;
using gradmesh::SharedSealed;

Napi::Value fail(Napi::Env env, const std::string& message) {
  Napi::Error::New(env, "shm: " + message).ThrowAsJavaScriptException();
  return env.Undefined();
}

Napi::Value ringOf(Napi::Env env, const SharedSealed& mapping) {
  auto* hold = new SharedSealed(mapping);
  return Napi::ArrayBuffer::New(
      env, mapping->base + RING_START, mapping->length - RING_START, [](Napi::Env, void*, SharedSealed* kept) { delete kept; }, hold);
}

bool isToken(const Napi::Value& value) {
  return value.IsTypedArray() && value.As<Napi::TypedArray>().TypedArrayType() == napi_uint8_array &&
         value.As<Napi::TypedArray>().ByteLength() == SEALED_TOKEN;
}

/** Returns the value if it is an integer from 0 to 2^31 − 1, and −1 otherwise. */
int natural(const Napi::Value& value) {
  const double number = value.IsNumber() ? value.As<Napi::Number>().DoubleValue() : -1;
  return number >= 0 && number <= INT_MAX ? static_cast<int>(number) : -1;
}

class ShmLink : public Napi::ObjectWrap<ShmLink> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "ShmLink",
                       {InstanceAccessor<&ShmLink::fd>("fd"), InstanceAccessor<&ShmLink::out>("out"),
                        InstanceMethod<&ShmLink::attach>("attach"), InstanceMethod<&ShmLink::publish>("publish"),
                        InstanceMethod<&ShmLink::consume>("consume"), InstanceMethod<&ShmLink::peerHead>("peerHead"),
                        InstanceMethod<&ShmLink::peerConsumed>("peerConsumed"), InstanceMethod<&ShmLink::starve>("starve"),
                        InstanceMethod<&ShmLink::lend>("lend"), InstanceMethod<&ShmLink::close>("close")});
  }

  /** new ShmLink(ringBytes, token) */
  explicit ShmLink(const Napi::CallbackInfo& info) : Napi::ObjectWrap<ShmLink>(info) {
    Napi::Env env = info.Env();
    if (!info[0].IsNumber() || !isToken(info[1])) {
      fail(env, "a link needs a ring size and a token of 16 bytes");
      return;
    }
    const double asked = info[0].As<Napi::Number>().DoubleValue();
    if (!ringSized(asked)) {
      fail(env, "a ring's size is a power of two from 64 KiB to 1 GiB");
      return;
    }
    const std::string problem = link_.create(static_cast<size_t>(asked), info[1].As<Napi::Uint8Array>().Data());
    if (!problem.empty()) fail(env, problem);
  }

 private:
  Napi::Value fd(const Napi::CallbackInfo& info) { return Napi::Number::New(info.Env(), link_.descriptor()); }

  /** Returns the ring that this side writes. */
  Napi::Value out(const Napi::CallbackInfo& info) {
    if (!link_.own()) return fail(info.Env(), "the link is closed");
    return ringOf(info.Env(), link_.own());
  }

  /**
   * attach(pid, fd, ringBytes, token, onEvent) maps the peer's ring read-only and returns it. `onEvent` is called when the peer has
   * published or consumed data, once for all changes since the event loop last handled one.
   */
  Napi::Value attach(const Napi::CallbackInfo& info) {
    Napi::Env env = info.Env();
    if (!link_.own() || link_.peer()) return fail(env, "the link is closed or already attached");
    if (!info[2].IsNumber() || !isToken(info[3]) || !info[4].IsFunction()) return fail(env, "attach(pid, fd, ringBytes, token, onEvent)");
    const int pid = natural(info[0]), fd = natural(info[1]);
    const double ring = info[2].As<Napi::Number>().DoubleValue();
    if (pid < 1 || fd < 0 || !ringSized(ring)) return fail(env, "no such ring");
    auto pending = std::make_shared<std::atomic<bool>>(false);
    auto notify = [this, pending] {
      if (pending->exchange(true)) return;
      calls_.call([pending](Napi::Env) {
        pending->store(false);
        return std::vector<napi_value>();
      });
    };
    calls_.begin(env, info[4].As<Napi::Function>(), "gradmesh shm", [this] { link_.stop(); });
    const std::string problem =
        link_.attach(pid, fd, static_cast<size_t>(ring), info[3].As<Napi::Uint8Array>().Data(), std::move(notify));
    if (!problem.empty()) {
      calls_.end();
      return fail(env, problem);
    }
    return ringOf(env, link_.peer());
  }

  Napi::Value publish(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    link_.publish(info[0].As<Napi::Number>().Uint32Value());
    return info.Env().Undefined();
  }

  Napi::Value consume(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    link_.consume(info[0].As<Napi::Number>().Uint32Value());
    return info.Env().Undefined();
  }

  Napi::Value peerHead(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    return Napi::Number::New(info.Env(), link_.peerHead());
  }

  Napi::Value peerConsumed(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    return Napi::Number::New(info.Env(), link_.peerConsumed());
  }

  Napi::Value starve(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    link_.starve(info[0].ToBoolean().Value());
    return info.Env().Undefined();
  }

  Napi::Value lend(const Napi::CallbackInfo& info) {
    if (!link_.peer()) return fail(info.Env(), "the link is closed");
    return gradmesh::lendRings(info.Env(), link_.lend());
  }

  /** Stops the thread and releases the memory. The rings' buffers remain valid until they are garbage collected. */
  Napi::Value close(const Napi::CallbackInfo& info) {
    link_.stop();
    calls_.end();
    return info.Env().Undefined();
  }

  gradmesh::Calls calls_;
  gradmesh::RingLink link_;
};

Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("ShmLink", ShmLink::define(env));
  return exports;
}

}  // namespace

NODE_API_MODULE(gradmesh_shm, init)
