// The JavaScript binding of the native TCP allreduce. native/tcp-allreduce.ts documents each call.
#if defined(__linux__)
#include <climits>
#include <memory>

#include "../calls.h"
#include "../rings-binding.h"
#include "binding.h"
#include "tcp-allreduce.h"
#include "allreduce-binding.h"

namespace gradmesh {

namespace {

TcpAction::Kind kindOf(const Napi::Value& value) {
  const std::string kind = value.ToString();
  if (kind == "send") return TcpAction::send;
  if (kind == "reduce") return TcpAction::reduce;
  if (kind == "place") return TcpAction::place;
  if (kind == "collect") return TcpAction::collect;
  throw Napi::TypeError::New(value.Env(), "not an action");
}

Codec codecOf(const Napi::Value& value) {
  if (value.IsUndefined()) return Codec::none;
  const std::string name = value.ToString();
  if (name == "bf16") return Codec::bf16;
  if (name == "fp16") return Codec::fp16;
  throw Napi::TypeError::New(value.Env(), "not a codec of 16 bits");
}

std::vector<int32_t> orderOf(const Napi::Value& value) {
  std::vector<int32_t> order;
  if (value.IsUndefined()) return order;
  if (!value.IsArray() || value.As<Napi::Array>().Length() > 2 * MAX_RANKS) throw Napi::TypeError::New(value.Env(), "not an order");
  const auto items = value.As<Napi::Array>();
  order.reserve(items.Length());
  for (uint32_t i = 0; i < items.Length(); i++) order.push_back(items.Get(i).ToNumber().Int32Value());
  return order;
}

TcpAction actionOf(const Napi::Value& value) {
  if (!value.IsObject()) throw Napi::TypeError::New(value.Env(), "not an action");
  auto action = value.As<Napi::Object>();
  return {kindOf(action["kind"]), static_cast<uint32_t>(natural(action["peer"], UINT_MAX, "a rank")),
          static_cast<uint32_t>(natural(action["step"], UINT_MAX, "a step"))};
}

class TcpAllreduceObject : public Napi::ObjectWrap<TcpAllreduceObject> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "TcpAllreduce",
                       {InstanceMethod<&TcpAllreduceObject::attach>("attach"), InstanceMethod<&TcpAllreduceObject::plan>("plan"),
                        InstanceMethod<&TcpAllreduceObject::begin>("begin"), InstanceMethod<&TcpAllreduceObject::stop>("stop"),
                        InstanceMethod<&TcpAllreduceObject::traffic>("traffic"), InstanceMethod<&TcpAllreduceObject::close>("close"),
                        InstanceMethod<&TcpAllreduceObject::attachRings>("attachRings")});
  }

  /** new TcpAllreduce(arena, level, floats, onEnd) */
  explicit TcpAllreduceObject(const Napi::CallbackInfo& info) : Napi::ObjectWrap<TcpAllreduceObject>(info) {
    const Kernels& kernels = kernelsNamed(info[1]);
    const uint64_t floats = natural(info[2], MAX_FLOATS, "a number of floats");
    if (!info[3].IsFunction()) throw Napi::TypeError::New(info.Env(), "not a function");
    GradmeshArena* arena = arenaOf(info[0]);
    calls_.begin(info.Env(), info[3].As<Napi::Function>(), "gradmesh TCP allreduce", [this] { sum_.reset(); });
    sum_ = std::make_unique<TcpAllreduce>(kernels, arena, floats, [this](TcpAllreduce::Outcome outcome) {
      calls_.call([outcome](Napi::Env env) {
        return std::vector<napi_value>{Napi::Number::New(env, static_cast<double>(outcome.sent)), Napi::String::New(env, outcome.problem),
                                       Napi::Number::New(env, outcome.peer), Napi::Number::New(env, outcome.ms),
                                       Napi::Number::New(env, outcome.waitedMs)};
      });
    });
  }

  ~TcpAllreduceObject() override { end(); }

 private:
  TcpAllreduce& sum(Napi::Env env) const {
    if (!sum_) throw Napi::Error::New(env, "the allreduce is closed");
    return *sum_;
  }

  /** attach(peer, sends, descriptor, key or null, rekey, hasLengths, packs) */
  Napi::Value attach(const Napi::CallbackInfo& info) {
    const auto peer = static_cast<uint32_t>(natural(info[0], UINT_MAX, "a rank"));
    const auto socket = static_cast<int>(natural(info[2], INT_MAX, "a descriptor"));
    std::unique_ptr<Aead> cipher;
    if (!info[3].IsNull()) {
      const uint64_t rekey = natural(info[4], UINT_MAX, "a number of messages");
      cipher = std::make_unique<Aead>(bytesOf(info[3], Aead::KEY, "a key has 32 bytes"), std::max<uint64_t>(rekey, 1));
    }
    const Framing unpacked = info[5].ToBoolean() ? Framing::lengths : Framing::fixed;
    const Framing framing = info[6].ToBoolean() ? Framing::packed : unpacked;
    require(info.Env(), sum(info.Env()).attach(peer, info[1].ToBoolean(), socket, std::move(cipher), framing));
    return info.Env().Undefined();
  }

  /** attachRings(peer, handle, packs) */
  Napi::Value attachRings(const Napi::CallbackInfo& info) {
    const auto peer = static_cast<uint32_t>(natural(info[0], UINT_MAX, "a rank"));
    require(info.Env(), sum(info.Env()).attach(peer, takeRings(info[1]), info[2].ToBoolean() ? Framing::packed : Framing::fixed));
    return info.Env().Undefined();
  }

  /** plan([{ start, end, actions, codec, order, pieceFloats }]) returns the plan's number. */
  Napi::Value plan(const Napi::CallbackInfo& info) {
    std::vector<TcpSlice> slices;
    eachSlice(info[0], "actions", [&](const Napi::Object& slice, uint64_t start, uint64_t end, const Napi::Array& actions) {
      slices.push_back({start, end, {}, codecOf(slice.Get("codec")), orderOf(slice.Get("order"))});
      const Napi::Value pieceFloats = slice.Get("pieceFloats");
      if (!pieceFloats.IsUndefined()) slices.back().pieceFloats = natural(pieceFloats, MAX_FLOATS, "a number of floats");
      for (uint32_t k = 0; k < actions.Length(); k++) slices.back().actions.push_back(actionOf(actions[k]));
    });
    TcpAllreduce& own = sum(info.Env());
    require(info.Env(), own.plan(std::move(slices)));
    return Napi::Number::New(info.Env(), static_cast<double>(own.plans() - 1));
  }

  /** begin(plan, codesExponents) */
  Napi::Value begin(const Napi::CallbackInfo& info) {
    const uint64_t plan = natural(info[0], UINT_MAX, "a plan");
    require(info.Env(), sum(info.Env()).begin(plan, info[1].ToBoolean()));
    return info.Env().Undefined();
  }

  /** traffic() returns [{ peer, bytes, retransmitting }]. */
  Napi::Value traffic(const Napi::CallbackInfo& info) {
    auto all = Napi::Array::New(info.Env());
    for (const TcpAllreduce::Traffic& connection : sum(info.Env()).traffic()) {
      auto entry = Napi::Object::New(info.Env());
      entry.Set("peer", connection.peer);
      entry.Set("bytes", static_cast<double>(connection.bytes));
      entry.Set("retransmitting", connection.retransmitting);
      all.Set(all.Length(), entry);
    }
    return all;
  }

  Napi::Value stop(const Napi::CallbackInfo& info) {
    if (sum_) sum_->stop();
    return info.Env().Undefined();
  }

  Napi::Value close(const Napi::CallbackInfo& info) {
    end();
    return info.Env().Undefined();
  }

  void end() {
    sum_.reset();
    calls_.end();
  }

  Calls calls_;
  std::unique_ptr<TcpAllreduce> sum_;
};

}  // namespace

void exportTcpAllreduce(Napi::Env env, Napi::Object exports) {
  if (Aead::available()) exports["TcpAllreduce"] = TcpAllreduceObject::define(env);
}

}  // namespace gradmesh
#endif
