// A pipe over a TCP connection. The sender encrypts a message directly from the arena, and the receiver can decrypt it directly into it.
#if defined(__linux__)
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <optional>
#include <system_error>
#include <vector>

#include "pipe.h"

namespace gradmesh {

namespace {

/** The TCP keepalive settings: the seconds before and between probes of an idle connection, and the number of probes before it fails. */
constexpr int PROBE_SECONDS = 5, PROBES = 4;
/** Room for the lengths and the tags of a batch of whole pieces. */
constexpr size_t FRAMING_BYTES = 512;

/** The start of the kernel's `tcp_info`. glibc's declaration ends before the byte counters, and Alpine packages linux/tcp.h separately. */
struct TcpInfo {
  uint8_t state, congestionState, retransmits;
  uint8_t unused[117];
  uint64_t bytesAcked, bytesReceived;
};
static_assert(offsetof(TcpInfo, bytesAcked) == 120);

class SocketPipe final : public Pipe {
 public:
  SocketPipe(int socket, bool sends, std::unique_ptr<Aead> cipher, Framing framing)
      : socket_(socket), sends_(sends), cipher_(std::move(cipher)), sealsLengths_(cipher_ && framing == Framing::packed),
        lengthBytes_((framing == Framing::fixed ? 0 : sizeof(uint32_t)) + (sealsLengths_ ? Aead::TAG : 0)) {
    // A router may drop only this connection, which the channels to the same peer would not detect.
    setOption(SOL_SOCKET, SO_KEEPALIVE, 1);
    setOption(IPPROTO_TCP, TCP_KEEPIDLE, PROBE_SECONDS);
    setOption(IPPROTO_TCP, TCP_KEEPINTVL, PROBE_SECONDS);
    setOption(IPPROTO_TCP, TCP_KEEPCNT, PROBES);
    setOption(IPPROTO_TCP, TCP_NODELAY, 1);
  }

  ~SocketPipe() override { ::close(socket_); }

  uint8_t* reserve(Message message) override {
    if (from_ == to_) from_ = to_ = 0;
    return to_ + framed(message.bytes) <= memory_.size() ? &memory_[to_ + lengthBytes_] : nullptr;
  }

  size_t write(Message /*message*/, ByteView text) override {
    const auto length = static_cast<uint32_t>(text.size);
    if (sealsLengths_) seal({reinterpret_cast<const uint8_t*>(&length), sizeof length}, &memory_[to_]);
    else if (lengthBytes_ > 0) std::memcpy(&memory_[to_], &length, sizeof length);
    seal(text, &memory_[to_ + lengthBytes_]);
    to_ += framed(length);
    return framed(length);
  }

  bool fetch(Message message) override {
    if (isBlocked_ || has(message)) return false;
    // Move the incomplete message to the start of the buffer, so that the following messages fit completely.
    if (from_ > 0) std::memmove(memory_.data(), memory_.data() + from_, to_ - from_);
    to_ -= from_;
    from_ = 0;
    const ssize_t result = recv(socket_, &memory_[to_], memory_.size() - to_, MSG_DONTWAIT);
    if (result == 0) problem = "the other end has closed the connection";
    to_ += bytesMoved(result);
    isBlocked_ = to_ < memory_.size();
    readLength();
    return result > 0;
  }

  bool has(Message message) const override { return (lengthBytes_ == 0 || length_) && to_ - from_ >= framed(lengthOf(message)); }

  ByteView read(Message message, uint8_t* into) override {
    const size_t length = lengthOf(message);
    uint8_t* body = memory_.data() + from_ + lengthBytes_;
    uint8_t* text = length < message.bytes || into == nullptr ? body : into;
    from_ += framed(length);
    length_.reset();
    if (!open(body, length, text)) return {};
    readLength();
    return {text, length};
  }

  bool flush() override {
    if (isFlushed() || isBlocked_ || !problem.empty()) return false;
    const ssize_t result = send(socket_, &memory_[from_], to_ - from_, MSG_DONTWAIT | MSG_NOSIGNAL);
    from_ += bytesMoved(result);
    isBlocked_ = from_ < to_;
    return result > 0;
  }

  bool isFlushed() const override { return !sends_ || from_ == to_; }
  pollfd awaited() const override { return {isBlocked_ ? socket_ : -1, static_cast<short>(sends_ ? POLLOUT : POLLIN), 0}; }
  void onReady() override { isBlocked_ = false; }

  Traffic traffic() const override {
    TcpInfo info{};
    socklen_t length = sizeof info;
    // Without the byte counters, a slow connection could not be told from a stalled one. TCP's keepalive is then the only deadline.
    if (getsockopt(socket_, IPPROTO_TCP, TCP_INFO, &info, &length) != 0 || length < sizeof info) info = {};
    return {sends_ ? info.bytesAcked : info.bytesReceived, sends_ && info.retransmits > 0};
  }

 private:
  void setOption(int level, int name, int value) const { setsockopt(socket_, level, name, &value, sizeof value); }
  size_t framed(size_t length) const { return lengthBytes_ + length + (cipher_ ? Aead::TAG : 0); }

  /** Returns the length of the next message on the wire. With a wrong one, the message fails its authentication. */
  size_t lengthOf(Message message) const { return length_ ? std::min<size_t>(*length_, message.bytes) : message.bytes; }

  void readLength() {
    if (lengthBytes_ == 0 || length_ || to_ - from_ < lengthBytes_) return;
    uint32_t length = 0;
    if (!sealsLengths_) std::memcpy(&length, &memory_[from_], sizeof length);
    else if (!open(&memory_[from_], sizeof length, reinterpret_cast<uint8_t*>(&length))) return;
    length_ = length;
  }

  size_t bytesMoved(ssize_t result) {
    if (result >= 0) return static_cast<size_t>(result);
    if (errno != EAGAIN && errno != EINTR) problem = std::generic_category().message(errno);
    return 0;
  }

  void seal(ByteView text, uint8_t* into) {
    if (!cipher_) std::memmove(into, text.data, text.size);
    else if (!cipher_->seal(text.data, text.size, into)) problem = "OpenSSL failed to encrypt a message";
  }

  bool open(uint8_t* sealed, size_t length, uint8_t* into) {
    if (!cipher_) std::memmove(into, sealed, length);
    else if (!cipher_->open(sealed, length, into)) {
      problem = "a message was not encrypted with the key of this data connection";
      return false;
    }
    return true;
  }

  const int socket_;
  const bool sends_;
  const std::unique_ptr<Aead> cipher_;
  const bool sealsLengths_;
  const size_t lengthBytes_;
  /** Bytes [from_, to_) hold messages that have not been sent yet, or have not been decrypted yet. */
  std::vector<uint8_t> memory_ = std::vector<uint8_t>(BATCH_BYTES + FRAMING_BYTES);
  size_t from_ = 0, to_ = 0;
  /** The length of the message at `from_`, once that length has arrived. */
  std::optional<uint32_t> length_;
  bool isBlocked_ = false;
};

}  // namespace

std::unique_ptr<Pipe> createSocketPipe(int socket, bool sends, std::unique_ptr<Aead> cipher, Framing framing) {
  return std::make_unique<SocketPipe>(socket, sends, std::move(cipher), framing);
}

}  // namespace gradmesh
#endif
