// Carries the bytes between a local socket and a peer, in both directions and on a thread of its own. native/bridge.ts documents each call.
#if defined(__linux__)
#include <fcntl.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <climits>
#include <cstring>
#include <deque>
#include <system_error>
#include <thread>

#include "../calls.h"
#include "../rings-binding.h"
#include "allreduce-binding.h"
#include "binding.h"
#include "pipe.h"

namespace gradmesh {

namespace {

/** A message is passed on only when all of it has arrived, so a larger one would delay each further member of a chain. */
constexpr Message LONGEST{.bytes = BATCH_BYTES / 4, .codedWidth = 0};
/** So many messages can arrive while the local process computes. */
constexpr size_t MAX_BACKLOG = 512;

class Descriptor {
 public:
  explicit Descriptor(int number) : number_(number) {
    if (number < 0) throw std::system_error(errno, std::generic_category());
  }
  Descriptor(const Descriptor&) = delete;
  Descriptor& operator=(const Descriptor&) = delete;
  ~Descriptor() {
    if (number_ >= 0) ::close(number_);
  }

  static Descriptor copyOf(int number) { return Descriptor(fcntl(number, F_DUPFD_CLOEXEC, 0)); }
  int get() const { return number_; }
  int release() { return std::exchange(number_, -1); }

 private:
  int number_;
};

class Bridge {
 public:
  /** @param onEnd - gets the problem of a pipe, or nothing if the local socket has closed */
  Bridge(int local, std::unique_ptr<Pipe> out, std::unique_ptr<Pipe> in, std::function<void(const std::string&)> onEnd)
      : local_(Descriptor::copyOf(local)), out_(std::move(out)), in_(std::move(in)), thread_([this, onEnd = std::move(onEnd)] {
          while (turn()) {}
          onEnd(out_->problem.empty() ? in_->problem : out_->problem);
        }) {}
  Bridge(const Bridge&) = delete;
  Bridge& operator=(const Bridge&) = delete;
  ~Bridge() { eventfd_write(stop_.get(), 1); }

  bool wasActive() { return hasRead_.exchange(false) || isFull_; }
  Pipe::Traffic traffic() const { return out_->traffic(); }

 private:
  struct Block {
    std::array<uint8_t, LONGEST.bytes> bytes;
    size_t from, to;
  };

  /** Moves what can be moved, or waits until something can. @returns whether to go on */
  bool turn() {
    const bool hasSent = send();
    const bool hasReceived = receive();
    const bool hasDelivered = deliver();
    if (isClosed_ || !out_->problem.empty() || !in_->problem.empty()) return false;
    const auto events = static_cast<short>(POLLRDHUP | (isFull_ ? 0 : POLLIN) | (backlog_.empty() ? 0 : POLLOUT));
    std::array<pollfd, 4> waiting{{{.fd = stop_.get(), .events = POLLIN, .revents = 0},
                                   {.fd = local_.get(), .events = events, .revents = 0},
                                   out_->awaited(),
                                   backlog_.size() < MAX_BACKLOG ? in_->awaited() : pollfd{.fd = -1, .events = 0, .revents = 0}}};
    poll(waiting.data(), waiting.size(), hasSent || hasReceived || hasDelivered ? 0 : -1);
    const auto& [stop, local, out, in] = waiting;
    canRead_ = (local.revents & POLLIN) != 0;
    canWrite_ = canWrite_ || (local.revents & POLLOUT) != 0;
    if (out.revents != 0) out_->onReady();
    if (in.revents != 0) in_->onReady();
    return stop.revents == 0 && (local.revents & ~(POLLIN | POLLOUT)) == 0;
  }

  bool send() {
    uint8_t* room = out_->reserve(LONGEST);
    while (room != nullptr && canRead_) {
      const size_t count = bytesMoved(recv(local_.get(), room, LONGEST.bytes, MSG_DONTWAIT));
      canRead_ = count == LONGEST.bytes;
      if (count == 0) break;
      hasRead_ = true;
      out_->write(LONGEST, {.data = room, .size = count});
      room = out_->reserve(LONGEST);
    }
    isFull_ = room == nullptr;
    return out_->flush();
  }

  bool receive() {
    if (backlog_.size() >= MAX_BACKLOG) return false;
    bool hasMoved = in_->fetch(LONGEST);
    while (backlog_.size() < MAX_BACKLOG && in_->has(LONGEST)) {
      if (spare_.empty()) spare_.push_back(std::make_unique_for_overwrite<Block>());
      Block& block = *spare_.back();
      const ByteView text = in_->read(LONGEST, block.bytes.data());
      if (text.data == nullptr) return false;
      if (text.data != block.bytes.data()) std::memcpy(block.bytes.data(), text.data, text.size);
      block.from = 0;
      block.to = text.size;
      backlog_.push_back(std::move(spare_.back()));
      spare_.pop_back();
      hasMoved = true;
    }
    in_->flush();
    return hasMoved;
  }

  /** @returns whether the backlog has become shorter */
  bool deliver() {
    const size_t before = backlog_.size();
    while (canWrite_ && !backlog_.empty()) {
      Block& block = *backlog_.front();
      block.from += bytesMoved(::send(local_.get(), block.bytes.data() + block.from, block.to - block.from, MSG_DONTWAIT | MSG_NOSIGNAL));
      canWrite_ = block.from == block.to;
      if (!canWrite_) break;
      spare_.push_back(std::move(backlog_.front()));
      backlog_.pop_front();
    }
    return backlog_.size() < before;
  }

  size_t bytesMoved(ssize_t result) {
    if (result >= 0) return static_cast<size_t>(result);
    isClosed_ = isClosed_ || (errno != EAGAIN && errno != EINTR);
    return 0;
  }

  const Descriptor local_;
  const Descriptor stop_{eventfd(0, EFD_CLOEXEC)};
  const std::unique_ptr<Pipe> out_, in_;
  std::deque<std::unique_ptr<Block>> backlog_;
  /** The latest one is used first, because it is still cached. */
  std::vector<std::unique_ptr<Block>> spare_;
  bool canRead_ = false, canWrite_ = true, isClosed_ = false;
  std::atomic<bool> hasRead_{true}, isFull_{false};
  /** It comes last, so that it ends before the other members do. */
  std::jthread thread_;
};

class BridgeObject : public Napi::ObjectWrap<BridgeObject> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "Bridge",
                       {InstanceMethod<&BridgeObject::wasActive>("wasActive"), InstanceMethod<&BridgeObject::traffic>("traffic"),
                        InstanceMethod<&BridgeObject::close>("close")});
  }

  /** new Bridge(onEnd, local descriptor, rings) or new Bridge(onEnd, local descriptor, descriptor, sending key, receiving key, rekey) */
  explicit BridgeObject(const Napi::CallbackInfo& info) : Napi::ObjectWrap<BridgeObject>(info) {
    if (!info[0].IsFunction()) throw Napi::TypeError::New(info.Env(), "not a function");
    const auto local = static_cast<int>(natural(info[1], INT_MAX, "a descriptor"));
    const std::shared_ptr<Rings> rings = info[2].IsNumber() ? nullptr : takeRings(info[2]);
    if (rings && std::min(rings->outBytes, rings->inBytes) < 2 * BATCH_BYTES) throw Napi::Error::New(info.Env(), "the rings are too small");
    const auto pipe = [&](bool sends) {
      if (rings) return createRingPipe(rings, sends, Framing::packed);
      const uint8_t* key = bytesOf(info[sends ? 3 : 4], Aead::KEY, "a key has 32 bytes");
      auto cipher = std::make_unique<Aead>(key, std::max<uint64_t>(natural(info[5], UINT_MAX, "a number of messages"), 1));
      const auto socket = static_cast<int>(natural(info[2], INT_MAX, "a descriptor"));
      return createSocketPipe(Descriptor::copyOf(socket).release(), sends, std::move(cipher), Framing::packed);
    };
    calls_.begin(info.Env(), info[0].As<Napi::Function>(), "gradmesh bridge", [this] { bridge_.reset(); });
    bridge_ = std::make_unique<Bridge>(local, pipe(true), pipe(false), [this](const std::string& problem) {
      calls_.call([problem](Napi::Env env) { return std::vector<napi_value>{Napi::String::New(env, problem)}; });
    });
  }

 private:
  Napi::Value wasActive(const Napi::CallbackInfo& info) { return Napi::Boolean::New(info.Env(), bridge_ && bridge_->wasActive()); }

  Napi::Value traffic(const Napi::CallbackInfo& info) {
    const Pipe::Traffic traffic = bridge_ ? bridge_->traffic() : Pipe::Traffic{};
    auto result = Napi::Object::New(info.Env());
    result.Set("bytes", static_cast<double>(traffic.bytes));
    result.Set("retransmitting", traffic.retransmitting);
    return result;
  }

  Napi::Value close(const Napi::CallbackInfo& info) {
    bridge_.reset();
    calls_.end();
    return info.Env().Undefined();
  }

  Calls calls_;
  std::unique_ptr<Bridge> bridge_;
};

}  // namespace

void exportBridge(Napi::Env env, Napi::Object exports) {
  if (Aead::available()) exports["Bridge"] = BridgeObject::define(env);
}

}  // namespace gradmesh
#endif
