// The JavaScript binding of the shared-memory allreduce. native/shm-allreduce.ts documents each call.
#if defined(__linux__)
#include <climits>
#include <memory>

#include "../calls.h"
#include "binding.h"
#include "shm-allreduce.h"
#include "allreduce-binding.h"

namespace gradmesh {

namespace {

const uint8_t* tokenOf(const Napi::Value& value) { return bytesOf(value, SEALED_TOKEN, "a token has 16 bytes"); }

class ShmAllreduceObject : public Napi::ObjectWrap<ShmAllreduceObject> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "ShmAllreduce",
                       {InstanceAccessor<&ShmAllreduceObject::fd>("fd"), InstanceMethod<&ShmAllreduceObject::attach>("attach"),
                        InstanceMethod<&ShmAllreduceObject::plan>("plan"), InstanceMethod<&ShmAllreduceObject::begin>("begin"),
                        InstanceMethod<&ShmAllreduceObject::close>("close")});
  }

  /** new ShmAllreduce(arena, level, floats, rank, world, token, onEnd) */
  explicit ShmAllreduceObject(const Napi::CallbackInfo& info) : Napi::ObjectWrap<ShmAllreduceObject>(info) {
    Napi::Env env = info.Env();
    const Kernels& kernels = kernelsNamed(info[1]);
    const auto rank = static_cast<uint32_t>(natural(info[3], UINT_MAX, "a rank"));
    const auto world = static_cast<uint32_t>(natural(info[4], MAX_RANKS, "a number of ranks"));
    const uint64_t floats = natural(info[2], MAX_FLOATS, "a number of floats");
    const uint8_t* token = tokenOf(info[5]);
    if (!info[6].IsFunction()) throw Napi::TypeError::New(env, "not a function");
    GradmeshArena* arena = arenaOf(info[0]);
    calls_.begin(env, info[6].As<Napi::Function>(), "gradmesh sum", [this] { sum_.reset(); });
    auto done = [this](ShmAllreduce::Outcome outcome) {
      calls_.call([outcome](Napi::Env env) { return std::vector<napi_value>{Napi::Number::New(env, static_cast<int>(outcome))}; });
    };
    sum_ = std::make_unique<ShmAllreduce>(kernels, arena, floats, rank, world, done);
    const Problem problem = sum_->create(token);
    if (!problem.empty()) {
      end();
      throw Napi::Error::New(env, problem);
    }
  }

  ~ShmAllreduceObject() override { end(); }

 private:
  ShmAllreduce& sum(Napi::Env env) const {
    if (!sum_) throw Napi::Error::New(env, "the allreduce is closed");
    return *sum_;
  }

  Napi::Value fd(const Napi::CallbackInfo& info) { return Napi::Number::New(info.Env(), sum(info.Env()).descriptor()); }

  /** attach(rank, pid, fd, token, arenaFd, arenaBytes, arenaId) */
  Napi::Value attach(const Napi::CallbackInfo& info) {
    const auto rank = static_cast<uint32_t>(natural(info[0], UINT_MAX, "a rank"));
    const auto pid = static_cast<int>(natural(info[1], INT_MAX, "a process"));
    const auto fd = static_cast<int>(natural(info[2], INT_MAX, "a descriptor"));
    const auto arena = static_cast<int>(natural(info[4], INT_MAX, "a descriptor"));
    const uint64_t bytes = natural(info[5], 4 * MAX_FLOATS, "a size");
    require(info.Env(), sum(info.Env()).attach(rank, pid, fd, tokenOf(info[3]), arena, bytes, info[6].ToString()));
    return info.Env().Undefined();
  }

  /** plan([{ owner, start, end, order }]) returns the plan's number. */
  Napi::Value plan(const Napi::CallbackInfo& info) {
    std::vector<ShmSlice> slices;
    eachSlice(info[0], "order", [&](const Napi::Object& slice, uint64_t start, uint64_t end, const Napi::Array& order) {
      slices.push_back({static_cast<uint32_t>(natural(slice["owner"], UINT_MAX, "a rank")), start, end, {}});
      for (uint32_t k = 0; k < order.Length(); k++) slices.back().order.push_back(order[k].ToNumber().Int32Value());
    });
    ShmAllreduce& own = sum(info.Env());
    require(info.Env(), own.plan(std::move(slices)));
    return Napi::Number::New(info.Env(), static_cast<double>(own.plans() - 1));
  }

  /** begin(plan) returns 0 if the allreduce is in progress, 1 if it is complete, and 2 if a rank has aborted. */
  Napi::Value begin(const Napi::CallbackInfo& info) {
    ShmAllreduce& own = sum(info.Env());
    const uint64_t plan = natural(info[0], UINT_MAX, "a plan");
    if (plan >= own.plans() || !own.complete() || own.busy())
      throw Napi::Error::New(info.Env(), "an allreduce cannot start in the current state");
    return Napi::Number::New(info.Env(), static_cast<int>(own.begin(plan)));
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
  std::unique_ptr<ShmAllreduce> sum_;
};

}  // namespace

void exportShmAllreduce(Napi::Env env, Napi::Object exports) { exports["ShmAllreduce"] = ShmAllreduceObject::define(env); }

}  // namespace gradmesh
#endif
