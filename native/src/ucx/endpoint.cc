// UCX endpoints and the packets between them. All of this code runs on the progress thread.
#include <algorithm>
#include <cstdlib>

#include "worker.h"

namespace gradmesh {

namespace {

constexpr uint32_t PROBE_BYTES = 4096;
/** The maximum number of announcements whose data has not arrived yet. The ring cannot hold more than this. */
constexpr size_t MAX_WAITING = 4096;

Span probeOf(const Link& link) { return {link.theirs.rail * PROBE_BYTES, PROBE_BYTES}; }

void freeRequest(void* request, ucs_status_t, void* data) {
  std::free(data);
  ucx.ucp_request_free(request);
}

void countPut(void* request, ucs_status_t, void* puts) {
  --*static_cast<int*>(puts);
  ucx.ucp_request_free(request);
}

}  // namespace

/** Returns the link that expects a connection with this client id. An id is valid once, even if that connection then fails. */
Link* Worker::awaiting(uint64_t pass) {
  for (auto& [id, link] : links_) {
    const bool waits = link->state == Link::State::made || link->state == Link::State::connecting;
    if (waits && link->ep == nullptr && passOf(link->token) == pass) return link.get();
  }
  return nullptr;
}

/**
 * Accepts a connection only from a peer that has learned a link's token over the control channel. This matters because UCX trusts an
 * endpoint's packets: on a transport that emulates remote writes, a packet can write to any address of this process.
 */
void Worker::onConnection(ucp_conn_request_h request, void* arg) {
  auto* self = static_cast<Worker*>(arg);
  ucp_conn_request_attr_t caller{};
  caller.field_mask = UCP_CONN_REQUEST_ATTR_FIELD_CLIENT_ID;
  Link* link = ucx.ucp_conn_request_query(request, &caller) == UCS_OK ? self->awaiting(caller.client_id) : nullptr;
  if (link == nullptr) {
    ucx.ucp_listener_reject(self->listener_, request);
    return;
  }
  ucp_ep_params_t params{};
  params.field_mask = UCP_EP_PARAM_FIELD_CONN_REQUEST | UCP_EP_PARAM_FIELD_ERR_HANDLER | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE;
  params.conn_request = request;
  params.err_mode = UCP_ERR_HANDLING_MODE_PEER;
  params.err_handler = {&Worker::onError, self};
  const ucs_status_t status = ucx.ucp_ep_create(self->worker_, &params, &link->ep);
  if (status != UCS_OK) {
    link->ep = nullptr;
    return self->fail(*link, ucx.why("accepting a connection", status));
  }
  self->held_++;
  link->worker = self->worker_;
  link->called = true;
}

void Worker::connect(Link& link) {
  sockaddr_storage address{}, own{};
  socklen_t length = 0, ownLength = 0;
  if (!sockaddrOf(link.theirs.to, link.theirs.port, address, length)) return fail(link, "rdma: the peer's address is invalid");
  if (!link.theirs.from.empty() && !sockaddrOf(link.theirs.from, 0, own, ownLength)) return fail(link, "rdma: the local address is invalid");
  ucs_status_t status = engage(passOf(link.theirs.token), &link.worker);
  if (status != UCS_OK) return fail(link, ucx.why("creating a worker", status));
  held_++;
  ucp_ep_params_t params{};
  params.field_mask =
      UCP_EP_PARAM_FIELD_FLAGS | UCP_EP_PARAM_FIELD_SOCK_ADDR | UCP_EP_PARAM_FIELD_ERR_HANDLER | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE;
  params.flags = UCP_EP_PARAMS_FLAGS_CLIENT_SERVER | UCP_EP_PARAMS_FLAGS_SEND_CLIENT_ID;
  params.sockaddr = {reinterpret_cast<sockaddr*>(&address), length};
#if UCP_API_VERSION >= UCP_VERSION(1, 13)
  if (ownLength > 0) {
    params.field_mask |= UCP_EP_PARAM_FIELD_LOCAL_SOCK_ADDR;
    params.local_sockaddr = {reinterpret_cast<sockaddr*>(&own), ownLength};
  }
#endif
  params.err_mode = UCP_ERR_HANDLING_MODE_PEER;
  params.err_handler = {&Worker::onError, this};
  status = ucx.ucp_ep_create(link.worker, &params, &link.ep);
  if (status != UCS_OK) {
    link.ep = nullptr;
    return fail(link, ucx.why("connecting", status));
  }
  held_++;
  send(link, Kind::hello);
}

void Worker::onError(void* arg, ucp_ep_h ep, ucs_status_t status) {
  auto* self = static_cast<Worker*>(arg);
  for (auto& [id, link] : self->links_)
    if (link->ep == ep) return self->fail(*link, ucx.why("the connection broke", status));
}

ucs_status_t Worker::onMessage(void* arg, const void*, size_t, void* data, size_t length, const ucp_am_recv_param_t* param) {
  auto* self = static_cast<Worker*>(arg);
  // Ignore messages of any other form, and never fetch the data of a rendezvous message.
  if ((param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV) != 0 || length != sizeof(Packet)) return UCS_OK;
  Packet packet;
  std::memcpy(&packet, data, sizeof packet);
  self->received(packet);
  return UCS_OK;
}

void Worker::received(const Packet& packet) {
  Link* link = find(packet.link);
  const Kind kind = static_cast<Kind>(packet.kind);
  // A packet with a wrong token gets no reply, so the sender's link never opens.
  if (link == nullptr || packet.token != link->token) return;
  if (link->state == Link::State::failed || link->state == Link::State::closed) return;
  if (kind == Kind::hello) return hello(*link);
  if (link->ep == nullptr || link->key == nullptr) return;
  switch (kind) {
    case Kind::probe:
    case Kind::data:
      if (link->waiting.size() >= MAX_WAITING) return fail(*link, "rdma: the peer announced too many transfers");
      if (!link->waiting.empty() || !arrived(*link, packet)) link->waiting.emplace_back(packet, Clock::now());
      break;
    case Kind::probed:
      link->probeConfirmed = true;
      link->progress = Clock::now();
      maybeOpen(*link);
      break;
    case Kind::got:
      if (packet.position - link->confirmed > link->sent - link->confirmed) return fail(*link, "rdma: the peer confirmed data that was not sent");
      link->confirmed = packet.position;
      link->asked = false;
      link->progress = Clock::now();
      break;
    case Kind::ask:
      send(*link, Kind::got, link->receivedUpTo);
      break;
    case Kind::consumed:
      link->peerConsumed.store(packet.position);
      if (link->starved.load()) reportMoved(*link);
      break;
    default:
      break;
  }
}

/** Handles the packet with which the peer proves that it knows this link's token. */
void Worker::hello(Link& link) {
  link.greeted = true;
  // The details that the peer sent over the control channel may arrive after this packet. In that case, `meet` continues the handshake.
  if (link.state != Link::State::connecting || link.ep == nullptr || link.key != nullptr) return;
  if (link.called) send(link, Kind::hello);
  const ucs_status_t status = ucx.ucp_ep_rkey_unpack(link.ep, link.theirs.key.data(), &link.key);
  if (status != UCS_OK) {
    link.key = nullptr;
    return fail(link, ucx.why("unpacking the peer's memory key", status));
  }
  link.state = Link::State::opening;
  link.progress = Clock::now();
  putProbe(link);
}

/** Writes a test pattern that the peer verifies before the link is used. */
void Worker::putProbe(Link& link) {
  const Span probe = probeOf(link);
  uint8_t* bytes = link.out->base + probe.at;
  for (uint32_t i = 0; i < probe.length; i++) bytes[i] = static_cast<uint8_t>(link.theirs.token[i & 15] + 31 * i + (i >> 8));
  if (put(link, probe)) send(link, Kind::probe, 0, probe.length, checksum(bytes, probe.length));
}

void Worker::maybeOpen(Link& link) {
  if (link.state != Link::State::opening || !link.probeConfirmed || !link.probeSeen) return;
  link.state = Link::State::open;
  tell_(link.id, Event::open, "");
}

/** @returns whether the announced bytes have arrived completely. An invalid announcement fails the link. */
bool Worker::arrived(Link& link, const Packet& packet) {
  const uint32_t size = static_cast<uint32_t>(link.in->length);
  const bool probe = static_cast<Kind>(packet.kind) == Kind::probe;
  const uint32_t at = probe ? 0 : (packet.position - packet.length) & (size - 1);
  const bool sound = packet.length > 0 && packet.length % 8 == 0 && packet.length <= size && at + packet.length <= size &&
                     (probe ? !link.probeSeen : packet.position - packet.length == link.receivedUpTo && link.probeSeen);
  if (!sound) {
    fail(link, "rdma: the peer announced bytes outside of its receive buffer");
    return true;
  }
  std::atomic_thread_fence(std::memory_order_seq_cst);
  const Span span = probe ? probeOf(link) : link.stripe({at, packet.length});
  if (checksum(link.in->base + span.at, span.length) != packet.checksum) return false;
  if (probe) {
    link.probeSeen = true;
    send(link, Kind::probed);
    maybeOpen(link);
    return true;
  }
  link.receivedUpTo = packet.position;
  link.peerHead.store(link.receivedUpTo);
  send(link, Kind::got, link.receivedUpTo);
  reportMoved(link);
  return true;
}

void Worker::reportMoved(Link& link) {
  if (!link.moved.exchange(true) && !link.events->signal()) tell_(link.id, Event::moved, "");
}

bool Worker::pending(ucs_status_ptr_t request, const char* what, Link* link) {
  if (!UCS_PTR_IS_ERR(request)) return true;
  if (link != nullptr) fail(*link, ucx.why(what, UCS_PTR_STATUS(request)));
  return false;
}

bool Worker::put(Link& link, Span span) {
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA;
  param.cb.send = &countPut;
  param.user_data = link.puts.get();
#if UCP_API_VERSION >= UCP_VERSION(1, 13)
  param.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMH;
  param.memh = link.registration->out;
#endif
  const auto request = ucx.ucp_put_nbx(link.ep, link.out->base + span.at, span.length, link.theirs.address + span.at, link.key, &param);
  if (!pending(request, "writing", &link)) return false;
  if (request != nullptr) ++*link.puts;
  const ucs_status_t status = ucx.ucp_worker_fence(link.worker);
  if (status == UCS_OK) return true;
  fail(link, ucx.why("a fence", status));
  return false;
}

void Worker::send(Link& link, Kind kind, uint32_t position, uint32_t length, uint64_t sum) {
  if (link.ep == nullptr) return;
  auto* packet = static_cast<Packet*>(std::malloc(sizeof(Packet)));
  *packet = {static_cast<uint32_t>(kind), link.theirs.link, link.theirs.token, position, length, sum};
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_FLAGS;
  param.flags = UCP_AM_SEND_FLAG_EAGER;
  param.cb.send = &freeRequest;
  param.user_data = packet;
  const auto request = ucx.ucp_am_send_nbx(link.ep, 0, nullptr, 0, packet, sizeof(Packet), &param);
  // If the send has completed immediately or has failed, no callback will free the packet.
  if (request == nullptr || UCS_PTR_IS_ERR(request)) std::free(packet);
  pending(request, "a message", &link);
}

void Worker::fail(Link& link, const std::string& message) {
  if (link.state == Link::State::failed || link.state == Link::State::closed) return;
  link.state = Link::State::failed;
  link.waiting.clear();
  tell_(link.id, Event::failed, message);
}

/**
 * Releases a link in a safe order. The rings are left untouched until the endpoints of all their rails are closed. Then the registrations
 * are removed, and only then can the memory be freed.
 */
void Worker::release(Link& link) {
  if (link.state == Link::State::closed) return;
  releasing_++;
  link.state = Link::State::closed;
  link.waiting.clear();
  const auto key = link.key;
  const auto registration = link.registration;
  const auto rings = std::make_pair(link.in, link.out);
  const auto worker = link.called ? nullptr : link.worker;
  link.key = nullptr;
  auto after = [this, key, registration, rings, worker] {
    if (key != nullptr) ucx.ucp_rkey_destroy(key);
    if (registration != nullptr && --registration->users == 0) {
      for (auto memory : {registration->in, registration->out}) {
        if (memory == nullptr) continue;
        ucx.ucp_mem_unmap(context_, memory);
        held_--;
      }
    }
    if (worker != nullptr) retire(worker);
    releasing_--;
  };
  if (link.ep == nullptr) return after();
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS;
  param.flags = UCP_EP_CLOSE_FLAG_FORCE;
  const auto request = ucx.ucp_ep_close_nbx(link.ep, &param);
  link.ep = nullptr;
  const auto closed = [this, after] {
    held_--;
    after();
  };
  closing_.push_back({UCS_PTR_IS_PTR(request) ? request : nullptr, link.puts, closed});
}

}  // namespace gradmesh
