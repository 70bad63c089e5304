// The JavaScript binding of the addon's `ucx` part.

#include <napi.h>

#include "../calls.h"
#include "../rings-binding.h"
#include "rails.h"

using namespace gradmesh;

namespace {

constexpr size_t LEAST = 64 * 1024, MOST = 1u << 30;

const char* nameOf(Event event) {
  switch (event) {
    case Event::made:
      return "made";
    case Event::open:
      return "open";
    case Event::moved:
      return "moved";
    default:
      return "failed";
  }
}

Napi::Error error(Napi::Env env, const std::string& message) { return Napi::Error::New(env, message); }

uint32_t number(const Napi::Value& value, double most, const char* what) {
  const double n = value.IsNumber() ? value.As<Napi::Number>().DoubleValue() : -1;
  if (!(n >= 0 && n <= most) || n != static_cast<double>(static_cast<uint64_t>(n))) throw error(value.Env(), std::string("rdma: wrong ") + what);
  return static_cast<uint32_t>(n);
}

Token tokenOf(const Napi::Value& value) {
  if (!value.IsTypedArray() || value.As<Napi::TypedArray>().ByteLength() != sizeof(Token)) throw error(value.Env(), "rdma: a token has 16 bytes");
  Token token;
  std::memcpy(token.data(), value.As<Napi::Uint8Array>().Data(), token.size());
  return token;
}

std::string textOf(const Napi::Object& object, const char* name) {
  const Napi::Value value = object.Get(name);
  if (!value.IsString()) throw error(object.Env(), std::string("rdma: wrong ") + name);
  return value.As<Napi::String>().Utf8Value();
}

Settings settingsOf(const Napi::Object& options) {
  const auto watchdog = std::chrono::milliseconds(number(options.Get("watchdog"), 600'000, "watchdog"));
  return {textOf(options, "transports"), textOf(options, "priority"), textOf(options, "address"), watchdog, textOf(options, "devices")};
}

Meeting meetingOf(const Napi::Object& told) {
  const Napi::Value address = told.Get("address"), key = told.Get("key");
  Meeting meeting;
  bool whole = false;
  if (address.IsBigInt()) meeting.address = address.As<Napi::BigInt>().Uint64Value(&whole);
  if (!whole || !key.IsTypedArray()) throw error(told.Env(), "rdma: wrong details");
  const auto bytes = key.As<Napi::Uint8Array>();
  meeting.key.assign(bytes.Data(), bytes.Data() + bytes.ByteLength());
  meeting.link = number(told.Get("link"), 4294967295.0, "link");
  meeting.token = tokenOf(told.Get("token"));
  meeting.to = textOf(told, "to");
  meeting.from = textOf(told, "from");
  meeting.port = static_cast<uint16_t>(number(told.Get("port"), 65535, "port"));
  meeting.rails = number(told.Get("rails"), MAX_RAILS, "number of rails");
  meeting.rail = number(told.Get("rail"), meeting.rails - 1.0, "rail");
  return meeting;
}

class UcxNode : public Napi::ObjectWrap<UcxNode> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "UcxNode",
                       {InstanceAccessor<&UcxNode::port>("port"), InstanceAccessor<&UcxNode::held>("held"),
                        InstanceAccessor<&UcxNode::releasing>("releasing"), InstanceMethod<&UcxNode::make>("make"),
                        InstanceMethod<&UcxNode::makeBeside>("makeBeside"), InstanceMethod<&UcxNode::rings>("rings"),
                        InstanceMethod<&UcxNode::meet>("meet"), InstanceMethod<&UcxNode::publish>("publish"),
                        InstanceMethod<&UcxNode::consume>("consume"), InstanceMethod<&UcxNode::peerHead>("peerHead"),
                        InstanceMethod<&UcxNode::peerConsumed>("peerConsumed"), InstanceMethod<&UcxNode::starve>("starve"),
                        InstanceMethod<&UcxNode::release>("release"), InstanceMethod<&UcxNode::close>("close"),
                        InstanceMethod<&UcxNode::lend>("lend")});
  }

  /** new UcxNode({ transports, priority, address, watchdog }, onEvent) */
  explicit UcxNode(const Napi::CallbackInfo& info) : Napi::ObjectWrap<UcxNode>(info) {
    Napi::Env env = info.Env();
    if (info.Length() < 2 || !info[0].IsObject() || !info[1].IsFunction()) throw error(env, "rdma: UcxNode(options, onEvent)");
    Settings settings = settingsOf(info[0].As<Napi::Object>());
    calls_.begin(env, info[1].As<Napi::Function>(), "gradmesh ucx", [this] { stopWorker(); });
    worker_ = std::make_shared<Worker>(std::move(settings),
                                       [this](uint32_t link, Event event, std::string message) {
                                         calls_.call([link, event, message = std::move(message)](Napi::Env env) {
                                           return std::vector<napi_value>{Napi::Number::New(env, link), Napi::String::New(env, nameOf(event)),
                                                                          Napi::String::New(env, message)};
                                         });
                                       });
    const std::string problem = worker_->start();
    if (!problem.empty()) {
      end();
      throw error(env, problem);
    }
  }

  ~UcxNode() override { end(); }

 private:
  Napi::Value port(const Napi::CallbackInfo& info) { return Napi::Number::New(info.Env(), worker_ ? worker_->port() : 0); }
  Napi::Value held(const Napi::CallbackInfo& info) { return Napi::Number::New(info.Env(), worker_ ? worker_->held() : 0); }
  Napi::Value releasing(const Napi::CallbackInfo& info) { return Napi::Boolean::New(info.Env(), worker_ && worker_->releasing()); }

  Link& linkOf(const Napi::CallbackInfo& info) {
    const auto found = links_.find(number(info[0], 4294967295.0, "link"));
    if (!worker_ || found == links_.end()) throw error(info.Env(), "rdma: the link is closed");
    return *found->second;
  }

  /** Creates a link. Its number is the first argument, and its token is the third. */
  std::shared_ptr<Link> enter(const Napi::CallbackInfo& info) {
    const uint32_t id = number(info[0], 4294967295.0, "link");
    if (!worker_ || links_.count(id) != 0) throw error(info.Env(), "rdma: the link is closed or already exists");
    return links_[id] = std::make_shared<Link>(id, tokenOf(info[2]));
  }

  /** make(link, ringBytes, token) registers two rings, and then emits `made` or `failed`. */
  Napi::Value make(const Napi::CallbackInfo& info) {
    const uint32_t bytes = number(info[1], MOST, "ring");
    if (bytes < LEAST || (bytes & (bytes - 1)) != 0) throw error(info.Env(), "rdma: a ring's size is a power of two from 64 KiB to 1 GiB");
    const auto link = enter(info);
    worker_->make(link, bytes);
    return info.Env().Undefined();
  }

  /** makeBeside(link, first, token) */
  Napi::Value makeBeside(const Napi::CallbackInfo& info) {
    const uint32_t first = number(info[1], 4294967295.0, "link");
    const auto link = enter(info);
    worker_->makeBeside(link, first);
    return info.Env().Undefined();
  }

  /** rings(link) returns { out, in, address, key }. It may be called after the `made` event. */
  Napi::Value rings(const Napi::CallbackInfo& info) {
    Napi::Env env = info.Env();
    const Link& link = linkOf(info);
    if (link.packedKey.empty()) throw error(env, "rdma: the link is not ready yet");
    auto made = Napi::Object::New(env);
    made.Set("out", ring(env, link.out));
    made.Set("in", ring(env, link.in));
    made.Set("address", Napi::BigInt::New(env, static_cast<uint64_t>(reinterpret_cast<uintptr_t>(link.in->base))));
    made.Set("key", Napi::Buffer<uint8_t>::Copy(env, link.packedKey.data(), link.packedKey.size()));
    return made;
  }

  static Napi::Value ring(Napi::Env env, const std::shared_ptr<Pages>& pages) {
    auto* hold = new std::shared_ptr<Pages>(pages);
    return Napi::ArrayBuffer::New(env, pages->base, pages->length, [](Napi::Env, void*, std::shared_ptr<Pages>* kept) { delete kept; }, hold);
  }

  /** meet(link, meeting) */
  Napi::Value meet(const Napi::CallbackInfo& info) {
    Meeting meeting = meetingOf(info[1].ToObject());
    const uint32_t id = linkOf(info).id;
    worker_->meet(id, std::move(meeting));
    return info.Env().Undefined();
  }

  Napi::Value publish(const Napi::CallbackInfo& info) {
    worker_->publish(linkOf(info).id, number(info[1], 4294967295.0, "position"));
    return info.Env().Undefined();
  }

  Napi::Value consume(const Napi::CallbackInfo& info) {
    worker_->consume(linkOf(info).id, number(info[1], 4294967295.0, "position"));
    return info.Env().Undefined();
  }

  /** Returns the position up to which the peer's data has arrived completely, and enables the event for further data. */
  Napi::Value peerHead(const Napi::CallbackInfo& info) {
    Link& link = linkOf(info);
    link.moved.store(false);
    return Napi::Number::New(info.Env(), link.peerHead.load());
  }

  Napi::Value peerConsumed(const Napi::CallbackInfo& info) {
    Link& link = linkOf(info);
    link.moved.store(false);
    return Napi::Number::New(info.Env(), link.peerConsumed.load());
  }

  Napi::Value starve(const Napi::CallbackInfo& info) {
    linkOf(info).starved.store(info[1].ToBoolean().Value());
    return info.Env().Undefined();
  }

  /** lend(...links) takes all rails of an open pair of rings. */
  Napi::Value lend(const Napi::CallbackInfo& info) {
    if (linkOf(info).packedKey.empty()) throw error(info.Env(), "rdma: the link is not ready yet");
    std::vector<std::shared_ptr<Link>> rails;
    for (size_t i = 0; i < info.Length(); i++) rails.push_back(links_.at(number(info[i], 4294967295.0, "link")));
    return lendRings(info.Env(), std::make_unique<Rails>(worker_, std::move(rails)));
  }

  /** The rings' buffers remain valid. Nothing writes to them once the endpoint is closed. */
  Napi::Value release(const Napi::CallbackInfo& info) {
    const uint32_t id = number(info[0], 4294967295.0, "link");
    if (links_.erase(id) != 0 && worker_) worker_->close(id);
    return info.Env().Undefined();
  }

  Napi::Value close(const Napi::CallbackInfo& info) {
    end();
    return info.Env().Undefined();
  }

  /** Rings that have been lent may keep the worker itself. */
  void stopWorker() {
    if (worker_) worker_->stop();
    worker_.reset();
  }

  void end() {
    links_.clear();
    stopWorker();
    calls_.end();
  }

  Calls calls_;
  std::shared_ptr<Worker> worker_;
  std::map<uint32_t, std::shared_ptr<Link>> links_;
};

/** load() loads the UCX libraries, and returns { version } or { problem }. */
Napi::Value load(const Napi::CallbackInfo& info) {
  static const std::string problem = ucx.load();
  auto result = Napi::Object::New(info.Env());
  if (problem.empty()) {
    unsigned major = 0, minor = 0, release = 0;
    ucx.ucp_get_version(&major, &minor, &release);
    result.Set("version", std::to_string(major) + "." + std::to_string(minor) + "." + std::to_string(release));
  } else {
    result.Set("problem", problem);
  }
  return result;
}

Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("UcxNode", UcxNode::define(env));
  exports.Set("load", Napi::Function::New(env, load));
  return exports;
}

}  // namespace

NODE_API_MODULE(gradmesh_ucx, init)
