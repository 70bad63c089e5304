import { spawn } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import { basename, join } from 'node:path'
import { initramfs, modules } from './initramfs.ts'

/** An unpacked kernel. */
export interface Kernel {
  version: string
  /** The file that QEMU boots. */
  image: string
  /** The folder of its modules. */
  modules: string
}

const PASSED = 'rdma inside: passed'
/** The escape sequences with which the firmware clears the screen. */
const TERMINAL = new RegExp(`${String.fromCharCode(27)}(c|\\[[0-9;?]*[A-Za-z])`, 'g')
const wanted = [
  'virtio_pci',
  '9pnet_virtio',
  '9p',
  'dummy',
  'bonding',
  '8021q',
  'crc32_generic',
  'rdma_rxe',
  'ib_uverbs',
  'rdma_ucm',
  'ib_umad'
]

/**
 * These options speed up the emulation. The kernel reads the time from the CPU's counter, which QEMU synchronizes between CPUs, because a
 * clock device is a hundred times slower and Node.js and UCX read it constantly. Kernel hardening and self-checks are off.
 */
const parameters = [
  'console=ttyS0 quiet loglevel=3 panic=-1 no_timer_check random.trust_cpu=on',
  'tsc=reliable mitigations=off init_on_alloc=0 cryptomgr.notests apparmor=0'
].join(' ')

/** The init script. It loads modules, mounts the host's files read-only, starts Soft-RoCE on its own interface, and runs the tests. */
function init(root: string, names: string[], python: string): string {
  const library = process.env['GRADMESH_UCX_LIBRARY']
  return `#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
${names.map(name => `insmod /modules/${name} || echo "module ${name} does not load"`).join('\n')}
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=262144 host /host || echo 'no files of the host'
for d in proc sys dev; do mount --bind /$d /host/$d; done
mkdir -p /dev/shm
mkdir /whole; mount --bind /host /whole
for d in tmp run dev/shm var/tmp; do mount -t tmpfs tmpfs /host/$d; done
# The source tree and Python may be under one of them.
for d in ${root} ${python && join(python, '../..')}; do [ -e /host$d ] || { mkdir -p /host$d; mount --bind /whole$d /host$d; }; done
ulimit -l unlimited
# A queue pair gives up after seven times this, which an emulated CPU may need to answer. The watchdog detects real losses.
export UCX_RC_VERBS_TIMEOUT=4s UCX_KEEPALIVE_INTERVAL=inf
${library === undefined ? '' : `export GRADMESH_UCX_LIBRARY='${library}'`}
export PATH=${join(root, 'node_modules', '.bin')}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp TMPDIR=/tmp
chroot /host /bin/sh -c 'ip link set lo up; ip link add dummy0 type dummy 2>/dev/null; ip addr add 10.77.0.1/24 dev dummy0; ip link set dummy0 up mtu 4200; rdma link add rxe0 type rxe netdev dummy0'
chroot /host /bin/sh -c 'cd ${root} && node build/rdma/programs/test-rdma-inside.js "${python}"' && echo '${PASSED}' || dmesg | grep -v 'speed is unknown' | tail -n 20
poweroff -f
`
}

/**
 * Boots `kernel` on an emulated CPU and runs the tests (inside.ts) there. All its output goes to the terminal.
 *
 * @param root - the source tree, which is mounted under the same path
 * @param initrd - the path at which the initramfs is written
 * @param limit - the time limit in milliseconds
 * @param python - if it is given, only the script runs, with this Python
 * @returns a description of the failure, if there was one
 */
export function boot(kernel: Kernel, root: string, initrd: string, limit: number, python = ''): Promise<string | undefined> {
  const files = modules(kernel.modules, wanted)
  const script = init(
    root,
    files.map(file => basename(file)),
    python
  )
  writeFileSync(initrd, initramfs('/bin/busybox', files, script))
  // KVM is not used, because under nested virtualization it can crash QEMU.
  const options = {
    accel: 'tcg,thread=multi',
    cpu: 'max',
    smp: '2',
    m: '3072',
    net: 'none',
    kernel: kernel.image,
    initrd,
    append: parameters,
    virtfs: 'local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap'
  }
  const args = Object.entries(options).flatMap(([name, value]) => [`-${name}`, value])
  const machine = spawn('qemu-system-x86_64', ['-nographic', '-no-reboot', ...args], { stdio: ['ignore', 'pipe', 'inherit'] })
  let output = ''
  machine.stdout.on('data', (piece: Buffer) => {
    // Only the front is trimmed, because it has already been searched.
    output = (output + piece).slice(-100_000)
    process.stdout.write(piece.toString().replaceAll(TERMINAL, ''))
  })
  const timer = setTimeout(() => machine.kill('SIGKILL'), limit)
  return new Promise(resolve => {
    machine.on('error', error => resolve(`qemu does not start: ${error.message}`))
    machine.on('close', (_code, signal) => {
      clearTimeout(timer)
      if (signal === 'SIGKILL') resolve(`the emulated processor did not come to an end within ${limit / 60_000} minutes`)
      else resolve(output.includes(PASSED) ? undefined : 'what went wrong is above')
    })
  })
}
