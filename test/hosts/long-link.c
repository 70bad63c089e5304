// A network emulator for kernels without netem. Arguments: HOSTS MBIT_PER_SECOND DELAY_MS, where a rate of 0 means no limit.
//
// It creates the TUN devices wire0, wire1, ... and forwards an IPv4 packet for x.x.x.N to device N - 1. Each host's outgoing packets pass
// through a drop-tail queue at the given rate, and are then delayed. TCP segmentation offload stays on, so one read or write moves up to
// 64 KB and a gigabit link takes little CPU time. The program prints a line when it is ready, and exits when its standard input closes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <net/if.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define MAX_HOSTS 16
/** A packet is dropped if it would wait longer than this in the queue. */
#define QUEUE_SECONDS 0.05
/** What Ethernet adds to each frame: the preamble, the header, the checksum and the gap. */
#define FRAME_OVERHEAD 38
#define HEADER sizeof(struct virtio_net_hdr)

struct packet {
  struct packet* next;
  double due;
  size_t length;
  unsigned char bytes[];
};

/** The packets that one host has sent and that have not arrived yet. */
struct link {
  struct packet *first, *last;
  double busyUntil;
};

static struct link links[MAX_HOSTS];
static struct pollfd files[MAX_HOSTS + 1];
static int hosts;
static double bytesPerSecond, delay;

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static int openDevice(int host) {
  struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
  snprintf(request.ifr_name, IFNAMSIZ, "wire%d", host);
  const int file = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  if (file < 0 || ioctl(file, TUNSETIFF, &request) < 0 || ioctl(file, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) < 0) {
    perror("cannot create a TUN device");
    exit(1);
  }
  return file;
}

/** Returns the bytes that a packet takes on Ethernet, once it has been cut into segments. */
static double wireBytes(const unsigned char* bytes, size_t length) {
  struct virtio_net_hdr offload;
  memcpy(&offload, bytes, HEADER);
  const unsigned char* ip = bytes + HEADER;
  length -= HEADER;
  if (offload.gso_type == VIRTIO_NET_HDR_GSO_NONE) return length + FRAME_OVERHEAD;
  const size_t ipHeader = (ip[0] & 15) * 4, headers = ipHeader + (ip[ipHeader + 12] >> 4) * 4, payload = length - headers;
  return payload + (payload + offload.gso_size - 1) / offload.gso_size * (headers + FRAME_OVERHEAD);
}

static void enqueue(struct link* link, const unsigned char* bytes, size_t length) {
  const double time = now();
  if (length < HEADER + 20 || bytes[HEADER] >> 4 != 4 || link->busyUntil - time > QUEUE_SECONDS) return;
  if (link->busyUntil < time) link->busyUntil = time;
  if (bytesPerSecond > 0) link->busyUntil += wireBytes(bytes, length) / bytesPerSecond;
  struct packet* packet = malloc(sizeof *packet + length);
  if (packet == NULL) abort();
  *packet = (struct packet){NULL, link->busyUntil + delay, length};
  memcpy(packet->bytes, bytes, length);
  *(link->first ? &link->last->next : &link->first) = packet;
  link->last = packet;
}

static void deliver(struct link* link) {
  for (const double time = now(); link->first && link->first->due <= time;) {
    struct packet* packet = link->first;
    link->first = packet->next;
    const int to = packet->bytes[HEADER + 19] - 1;
    if (to >= 0 && to < hosts && write(files[to].fd, packet->bytes, packet->length) < 0) perror("a packet was lost");
    free(packet);
  }
}

int main(int count, char** args) {
  if (count != 4 || (hosts = atoi(args[1])) < 2 || hosts > MAX_HOSTS) {
    fprintf(stderr, "usage: long-link HOSTS MBIT_PER_SECOND DELAY_MS, with 2 to %d hosts\n", MAX_HOSTS);
    return 2;
  }
  bytesPerSecond = atof(args[2]) * 1e6 / 8;
  delay = atof(args[3]) / 1e3;
  for (int i = 0; i < hosts; i++) files[i] = (struct pollfd){openDevice(i), POLLIN, 0};
  files[hosts] = (struct pollfd){STDIN_FILENO, POLLIN, 0};
  puts("ready");
  fflush(stdout);
  static unsigned char bytes[HEADER + 65536];
  while (files[hosts].revents == 0) {
    double wait = 1;
    for (int i = 0; i < hosts; i++) {
      ssize_t length;
      for (int n = 0; n < 64 && files[i].revents && (length = read(files[i].fd, bytes, sizeof bytes)) > 0; n++) enqueue(&links[i], bytes, length);
      deliver(&links[i]);
      if (links[i].first && links[i].first->due - now() < wait) wait = links[i].first->due - now();
    }
    const struct timespec timeout = {wait >= 1, wait > 0 && wait < 1 ? wait * 1e9 : 0};
    ppoll(files, hosts + 1, &timeout, NULL);
  }
  return 0;
}
