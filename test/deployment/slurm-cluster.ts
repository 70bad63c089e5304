// A real Slurm cluster for tests. Each of its three hosts is a network namespace, and all of them share one home folder.
import { type ChildProcess, execFile, spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'
import type { Test } from 'tap'
import { type Host, Network, networkUnavailable } from '../hosts/index.ts'
import { ended, SLOW_DEVICE, until } from '../processes/cluster.ts'

const PATH = `${dirname(process.execPath)}:${process.env['PATH']}:/usr/sbin`
const root = new URL('../../', import.meta.url).pathname

/** Returns why Slurm cannot run here, for tap's `skip` option. With GRADMESH_REQUIRE_SLURM set, that is an error instead. */
export function slurmUnavailable(): string | undefined {
  const missing = ['munged', 'slurmctld', 'slurmd', 'sbatch'].find(name => !PATH.split(':').some(folder => existsSync(join(folder, name))))
  const reason = missing === undefined ? networkUnavailable() : `${missing} is missing; install slurmctld, slurmd, slurm-client and munge`
  if (reason !== undefined && process.env['GRADMESH_REQUIRE_SLURM']) throw new Error(reason)
  return reason
}

export class SlurmCluster {
  /** The home folder and working folder of all commands. */
  readonly home = mkdtempSync(join(tmpdir(), 'gm-slurm-'))
  readonly #hosts: Host[] = []
  readonly #daemons: ChildProcess[] = []
  readonly #env = {
    PATH: `${this.home}/bin:${PATH}`,
    HOME: this.home,
    SLURM_CONF: `${this.home}/slurm.conf`,
    ORT_DISABLE_TELEMETRY: '1',
    NODE_OPTIONS: SLOW_DEVICE,
    GRADMESH_TEST_BATCH_TIME_FILE: `${this.home}/batch-time`
  }

  /** Starts the daemons. The nodes n08, n09 and n10 have two CPUs and two GPUs each; Slurm does not check that they are real. */
  static async start(t: Test): Promise<SlurmCluster> {
    const cluster = new SlurmCluster()
    const network = new Network(t, { sharedDisk: true })
    // Teardown hooks run in reverse order, so the jobs end while the network still exists.
    t.teardown(() => cluster.#close())
    cluster.#hosts.push(...['n08', 'n09', 'n10'].map(name => network.addHost(name)))
    cluster.#configure()
    await cluster.#startDaemons()
    return cluster
  }

  /** Sets the least time that a batch takes, also for the jobs that are running. */
  setBatchTime(ms: number): void {
    writeFileSync(this.#env.GRADMESH_TEST_BATCH_TIME_FILE, String(ms))
  }

  /** Runs a shell command on the first host and returns its output. @throws Error if it fails */
  async sh(command: string): Promise<string> {
    const [program, ...args] = [...this.#hosts[0].enter, 'bash', '-c', command]
    return (await promisify(execFile)(program, args, { cwd: this.home, env: this.#env, timeout: 120_000 })).stdout.trim()
  }

  /** Runs an `sbatch` command and returns the job's id. */
  async submit(command: string): Promise<string> {
    return (await this.sh(command)).replace('Submitted batch job ', '')
  }

  /** Returns what a job has printed so far. */
  log(job: string): string {
    const path = join(this.home, `slurm-${job}.out`)
    return existsSync(path) ? readFileSync(path, 'utf8') : ''
  }

  /** Waits until a job has printed something that matches `pattern`. */
  async shows(job: string, pattern: RegExp): Promise<RegExpExecArray> {
    return await this.#until(job, `print ${pattern}`, () => pattern.exec(this.log(job)) ?? undefined)
  }

  /** Waits until a job has ended, and returns its state and exit code, such as `COMPLETED 0`. */
  async outcome(job: string): Promise<string> {
    return await this.#until(job, 'end', async () => {
      const status = await this.sh(`scontrol show job ${job}`)
      return /JobState=(COMPLETED|FAILED|CANCELLED|TIMEOUT)\b[\s\S]*?ExitCode=(\d+)/.exec(status)?.slice(1).join(' ')
    })
  }

  async #until<T>(job: string, what: string, condition: () => T | undefined | Promise<T | undefined>): Promise<T> {
    return await until(`job ${job} to ${what}`, condition, 180_000).catch(error => {
      throw new Error(`${error.message}; it printed:\n${this.log(job)}`)
    })
  }

  #configure(): void {
    const { home } = this
    for (const folder of ['bin', 'state', ...this.#hosts.map(({ name }) => `spool-${name}`)]) mkdirSync(join(home, folder))
    symlinkSync(join(root, 'cli/launcher.mjs'), join(home, 'bin/mesh'))
    symlinkSync(join(root, 'deploy'), join(home, 'deploy'))
    this.setBatchTime(100)
    writeFileSync(join(home, 'munge.key'), randomBytes(128), { mode: 0o600 })
    // No cgroup file system is visible under `ip netns exec`, so slurmd must not try to detect one.
    writeFileSync(join(home, 'cgroup.conf'), 'CgroupPlugin=cgroup/v1\n')
    // Slurm wants a character device for each GPU.
    for (const [i, device] of ['/dev/null', '/dev/zero'].entries()) symlinkSync(device, join(home, `gpu${i}`))
    writeFileSync(join(home, 'gres.conf'), `Name=gpu File=${home}/gpu[0-1]\n`)
    const settings = `ClusterName=test
      SlurmctldHost=n08(${this.#hosts[0].address})
      SlurmUser=root
      AuthInfo=socket=${home}/munge.sock
      StateSaveLocation=${home}/state
      SlurmdSpoolDir=${home}/spool-%n
      SlurmctldPidFile=${home}/slurmctld.pid
      SlurmdPidFile=${home}/%n.pid
      SlurmctldLogFile=${home}/slurmctld.log
      SlurmdLogFile=${home}/%n.log
      ProctrackType=proctrack/linuxproc
      TaskPlugin=task/none
      MpiDefault=none
      MailProg=/bin/true
      SelectType=select/cons_tres
      SelectTypeParameters=CR_CPU
      SlurmdParameters=config_overrides
      SchedulerParameters=batch_sched_delay=0,sched_interval=1
      GresTypes=gpu
      PreemptType=preempt/partition_prio
      PreemptMode=REQUEUE
      ${this.#hosts.map(({ name, address }) => `NodeName=${name} NodeAddr=${address} CPUs=2 Gres=gpu:2`).join('\n')}
      PartitionName=normal Nodes=ALL Default=YES PriorityTier=1 GraceTime=120
      PartitionName=urgent Nodes=ALL PriorityTier=2`
    writeFileSync(this.#env.SLURM_CONF, `${settings.replace(/^ +/gm, '')}\n`)
    // Names resolve only from this file, so no query is sent and the nodes have to ask Slurm for the addresses.
    writeFileSync(join(home, 'nsswitch.conf'), 'passwd: files\ngroup: files\nhosts: files\n')
  }

  async #startDaemons(): Promise<void> {
    const { home } = this
    // `ip netns exec` gives each command a mount namespace of its own.
    for (const { enter } of this.#hosts)
      enter.push('sh', '-c', 'mount --bind "$0" /etc/nsswitch.conf && exec "$@"', `${home}/nsswitch.conf`)
    const start = ({ enter: [program, ...args] }: Host, ...command: string[]) =>
      this.#daemons.push(spawn(program, [...args, ...command], { env: this.#env, stdio: 'ignore' }))
    const files = ['key', 'pid', 'seed'].map(kind => `--${kind}-file=${home}/munge.${kind}`)
    start(this.#hosts[0], 'munged', '--foreground', '--force', `--socket=${home}/munge.sock`, ...files)
    await until('munged to start', () => existsSync(`${home}/munge.sock`))
    start(this.#hosts[0], 'slurmctld', '-D')
    for (const host of this.#hosts) start(host, 'slurmd', '-D', '-N', host.name)
    await until('three idle Slurm nodes', async () => (await this.sh('sinfo -h -p normal -t idle -o %D || true')) === '3')
  }

  async #close(): Promise<void> {
    // slurmstepd detaches from slurmd, so it and its tasks are found through the test's own namespaces.
    for (const host of this.#hosts) host.signal('SIGKILL')
    await Promise.all(this.#daemons.map(ended))
    rmSync(this.home, { recursive: true, force: true, maxRetries: 10 })
  }
}
