// A Kubernetes cluster without a kubelet. etcd, the API server, the controllers and dnsmasq are real and run in a test network.
// In place of a container, each Pod object gets a real node on a host of that network, with the pod's arguments, environment and volumes.
import { type ChildProcess, execFile, spawn, spawnSync } from 'node:child_process'
import { generateKeyPairSync } from 'node:crypto'
import { chmodSync, chownSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { delimiter, join } from 'node:path'
import { promisify } from 'node:util'
import type { Test } from 'tap'
import { invariant } from '../../common/index.ts'
import { root } from '../../scripts/steps.ts'
import { type Host, Network, networkUnavailable } from '../hosts/index.ts'
import { ended, until } from '../processes/cluster.ts'

export const NAMESPACE = 'training'
const PATH = [process.env['GRADMESH_KUBERNETES_BIN'], process.env['PATH']].filter(Boolean).join(delimiter)
const PROGRAMS = ['etcd', 'kube-apiserver', 'kube-controller-manager', 'kubectl', 'helm', 'dnsmasq', 'curl', 'setpriv', 'nsenter']
/** What the image's entry point runs. The pod's user may be unable to reach this clone and Node.js, so both are mounted. */
const MESH = ['/run/node', '/run/image/cli/launcher.mjs']
const MOUNT_IMAGE = `mount -t tmpfs tmpfs /run && touch /run/node && mount --bind '${process.execPath}' /run/node &&
  mount --mkdir --bind '${root}' /run/image`

/** Returns why the cluster cannot run on this machine, for tap's `skip` option, or undefined if it can. */
export function kubernetesUnavailable(): string | undefined {
  const missing = PROGRAMS.filter(program => spawnSync('sh', ['-c', 'command -v "$0"', program], { env: { PATH } }).status !== 0)
  return missing.length > 0 ? `this test needs ${missing.join(', ')} on the PATH or in GRADMESH_KUBERNETES_BIN` : networkUnavailable()
}

/** The node that runs in place of a pod. */
export interface Pod {
  uid: string
  /** The container of the Pod object. */
  container: any
  host: Host
  process: ChildProcess
  /** The command prefix that sets the pod's user and environment. */
  asUser: string[]
  output(): string
}

type Probe = 'startup' | 'liveness' | 'readiness'

function probeUrl({ container, host }: Pod, kind: Probe): string {
  const { path, port } = container[`${kind}Probe`].httpGet
  return `http://${host.address}:${container.ports.find(({ name }) => name === port).containerPort}${path}`
}

export class Kubernetes {
  readonly folder = mkdtempSync(join(tmpdir(), 'gradmesh-kubernetes-'))
  readonly pods = new Map<string, Pod>()
  readonly #children: ChildProcess[] = []
  readonly #network: Network
  readonly #control: Host
  readonly #env = { PATH, HOME: this.folder, KUBECONFIG: join(this.folder, 'kubeconfig') }
  #dns: ChildProcess | undefined

  constructor(t: Test) {
    this.#network = new Network(t, { sharedDisk: true })
    this.#control = this.#network.addHost('control')
    t.teardown(async () => {
      for (const child of this.#children) child.kill('SIGKILL')
      await Promise.all(this.#children.map(ended))
      rmSync(this.folder, { recursive: true, force: true, maxRetries: 10 })
    })
  }

  async start(): Promise<void> {
    const write = (name: string, content: string): void => writeFileSync(join(this.folder, name), content)
    const server = 'https://127.0.0.1:6443'
    write('sa.key', generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ type: 'pkcs1', format: 'pem' }).toString())
    write('tokens.csv', 'test,admin,1,system:masters\n')
    write('hosts', '')
    this.setBatchTime(0)
    write(
      'resolv.conf',
      `nameserver ${this.#control.address}\nsearch ${NAMESPACE}.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n`
    )
    const config = {
      clusters: [{ name: 'test', cluster: { server, 'certificate-authority': 'certs/apiserver.crt' } }],
      users: [{ name: 'test', user: { token: 'test' } }],
      contexts: [{ name: 'test', context: { cluster: 'test', user: 'test', namespace: NAMESPACE } }]
    }
    write('kubeconfig', JSON.stringify({ apiVersion: 'v1', kind: 'Config', 'current-context': 'test', ...config }))
    const daemon = (command: string) => this.#spawn([...this.#control.enter, ...command.split(/\s+/)])
    this.#dns = daemon(
      `dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --addn-hosts=${this.folder}/hosts`
    ).process
    daemon('etcd --data-dir=etcd --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379')
    const api = daemon(`kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1
      --endpoint-reconciler-type=none --cert-dir=certs --service-account-key-file=sa.key --service-account-signing-key-file=sa.key
      --service-account-issuer=${server} --token-auth-file=tokens.csv --service-cluster-ip-range=10.0.0.0/24,fd00::/112
      --feature-gates=HPAConfigurableTolerance=true`)
    // The pods' user cannot write the bundles from which processes start, so they are built now, as they are in the image.
    await this.#run(['unshare', '--mount', 'sh', '-c', `${MOUNT_IMAGE} && ${MESH.join(' ')} --version`])
    await until('the API server to listen', async () => {
      invariant(api.process.exitCode === null, `the API server runs: ${api.output()}`)
      return (await this.request('https://127.0.0.1:6443/readyz', 'test', ['--cacert', 'certs/apiserver.crt'])).status === 200
    })
    daemon(`kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
      --controllers=statefulset,serviceaccount,garbagecollector`)
    await this.shell(
      `kubectl create namespace ${NAMESPACE} && kubectl label namespace ${NAMESPACE} pod-security.kubernetes.io/enforce=restricted`
    )
  }

  /** Runs a command line and returns its output. It carries out `kubectl exec` and `kubectl cp`, which need a kubelet. */
  async shell(line: string): Promise<string> {
    const [, name, command] = /^kubectl exec (\S+) -- mesh (.*)$/.exec(line) ?? []
    if (name !== undefined) {
      const { process, asUser } = this.pod(name)
      return await this.#run([
        'nsenter',
        `--target=${process.pid}`,
        '--mount',
        '--net',
        '--uts',
        '--wd',
        ...asUser,
        ...MESH,
        ...command.split(' ')
      ])
    }
    const copied = line.replace(/^kubectl cp ([\w-]+):/, (_, name) => `cp -r /proc/${this.pod(name).process.pid}/root`)
    const mesh = `mesh() { '${process.execPath}' '${join(root, 'cli/launcher.mjs')}' "$@"; }`
    return await this.#run([...this.#control.enter, 'sh', '-c', `${mesh}; ${copied.replace(' deploy/helm/', ` '${root}'/deploy/helm/`)}`])
  }

  async get(what: string): Promise<any> {
    return JSON.parse(await this.shell(`kubectl get ${what} -o json`))
  }

  /** Sends a GET request from the control host. The status is 0 if the port is closed. */
  async request(url: string, token?: string, flags: string[] = []): Promise<{ status: number; body: string }> {
    const authorization = token === undefined ? [] : ['--oauth2-bearer', token]
    const curl = ['curl', '--silent', '--max-time', '30', '--write-out', '%{http_code}', ...authorization, ...flags, url]
    const output = await this.#run([...this.#control.enter, ...curl]).catch(error => String(error.stdout))
    return { status: Number(output.slice(-3)), body: output.slice(0, -3) }
  }

  /** Sends a probe of a pod as a kubelet does, to the pod's address and with no token, and returns the status. */
  async probe(pod: Pod, kind: Probe): Promise<number> {
    return (await this.request(probeUrl(pod, kind))).status
  }

  /** Probes readiness and liveness in turn until the pod's port closes. The function that it returns gives the answers so far. */
  async keepProbing(pod: Pod): Promise<() => string> {
    const urls = Array.from({ length: 2000 }, () => [probeUrl(pod, 'readiness'), probeUrl(pod, 'liveness')]).flat()
    const report = ['--write-out', '%{stderr}%{url} %{http_code}\n']
    const { output } = this.#spawn([...this.#control.enter, 'curl', '--silent', '--fail-early', '--rate', '40/s', ...report, ...urls])
    await until('the first probe', () => output().includes('\n'))
    return output
  }

  /** Sets the least time that a batch takes, so that a job keeps running while the mesh is scaled. */
  setBatchTime(ms: number): void {
    writeFileSync(join(this.folder, 'batch-time'), String(ms), { mode: 0o644 })
  }

  pod(name: string): Pod {
    const pod = this.pods.get(name)
    invariant(pod !== undefined, `the pod ${name} runs`)
    return pod
  }

  /**
   * Waits until there are `count` Pod objects. Then it starts a node at a new address for each new one, and waits until those are ready.
   *
   * @returns the pods whose objects are gone, which have been sent SIGTERM
   */
  async reconcile(count: number): Promise<Pod[]> {
    const objects: any[] = await until(`${count} Pod objects`, async () => {
      const { items } = await this.get('pods')
      return items.length === count ? items : undefined
    })
    const gone = [...this.pods].filter(([, pod]) => !objects.some(object => object.metadata.uid === pod.uid))
    for (const [name, pod] of gone) {
      pod.process.kill('SIGTERM')
      this.pods.delete(name)
    }
    const added = await Promise.all(objects.filter(object => !this.pods.has(object.metadata.name)).map(object => this.#startPod(object)))
    for (const pod of added) {
      await until(`${pod.host.name} to be ready`, async () => {
        invariant(pod.process.exitCode === null, `${pod.host.name} runs: ${pod.output()}`)
        return (await this.probe(pod, 'readiness')) === 200
      })
    }
    return gone.map(([, pod]) => pod)
  }

  /** Makes the service's name resolve to the running pods. Until then the name is out of date, as it is for a while in a real cluster. */
  publish(service: string): void {
    const records = [...this.pods.values()].map(({ host }) => `${host.address} ${service}.${NAMESPACE}.svc.cluster.local\n`)
    writeFileSync(join(this.folder, 'hosts'), records.join(''))
    this.#dns?.kill('SIGHUP')
  }

  async #startPod({ metadata, spec }: any): Promise<Pod> {
    const [container] = spec.containers
    const { runAsUser, runAsGroup, fsGroup } = spec.securityContext
    const secret = await this.get(`secret ${spec.volumes.find(volume => volume.secret).secret.secretName}`)
    const secretValue = (key: string): string => Buffer.from(secret.data[key], 'base64').toString()
    const env: Record<string, string> = {}
    for (const { name, value, valueFrom } of container.env) {
      env[name] =
        value ?? (valueFrom.secretKeyRef ? secretValue(valueFrom.secretKeyRef.key) : metadata[valueFrom.fieldRef.fieldPath.split('.')[1]])
    }
    // The mounts are private to the pod's mount namespace. They are prepared under /run, because a volume hides /tmp.
    const prepare = [MOUNT_IMAGE, 'mount --bind resolv.conf /etc/resolv.conf']
    prepare.push('touch /run/batch-time', 'mount --bind batch-time /run/batch-time')
    const mounts = ['mount -t tmpfs tmpfs /var/lib']
    for (const { name, mountPath } of container.volumeMounts) {
      const volume = spec.volumes.find(volume => volume.name === name)
      const folder = join(this.folder, volume.persistentVolumeClaim?.claimName ?? `${metadata.uid}-${name}`)
      mkdirSync(folder, { recursive: true })
      chownSync(folder, 0, fsGroup)
      chmodSync(folder, 0o2775)
      for (const { key, path } of volume.secret?.items ?? [])
        writeFileSync(join(folder, path), secretValue(key), { mode: volume.secret.defaultMode })
      prepare.push(`mount --mkdir --bind '${folder}' /run/volumes/${name}`)
      mounts.push(`mount --mkdir --bind /run/volumes/${name} ${mountPath}`)
    }
    const script = [...prepare, ...mounts, `cd ${container.workingDir}`, 'exec "$@"'].join(' && ')
    // All pods share this machine, so each trains with one thread.
    const added = {
      KUBERNETES_SERVICE_HOST: '10.0.0.1',
      GRADMESH_CPUS: '1',
      GRADMESH_TEST_BATCH_TIME_FILE: '/run/batch-time',
      NODE_OPTIONS: '--import=/run/image/test/processes/slow-device.mjs'
    }
    const variables = Object.entries({ PATH: '/usr/bin:/bin', ...added, ...env }).map(([name, value]) => `${name}=${value}`)
    const asUser = [
      'setpriv',
      `--reuid=${runAsUser}`,
      `--regid=${runAsGroup}`,
      `--groups=${fsGroup}`,
      '--no-new-privs',
      'env',
      '-i',
      ...variables
    ]
    const args = container.args.map((arg: string) => arg.replace(/\$\((\w+)\)/g, (_, name) => env[name]))
    const host = this.#network.addHost(metadata.name)
    const started = this.#spawn([...host.enter, 'unshare', '--mount', 'sh', '-c', script, 'sh', ...asUser, ...MESH, ...args])
    const pod = { uid: metadata.uid, container, host, asUser, ...started }
    this.pods.set(metadata.name, pod)
    return pod
  }

  #spawn([program, ...args]: string[]): Pick<Pod, 'process' | 'output'> {
    const child = spawn(program, args, { cwd: this.folder, env: this.#env, stdio: ['ignore', 'pipe', 'pipe'] })
    const chunks: Buffer[] = []
    for (const stream of [child.stdout, child.stderr]) stream.on('data', chunk => chunks.push(chunk))
    this.#children.push(child)
    return { process: child, output: () => Buffer.concat(chunks).toString() }
  }

  async #run([program, ...args]: string[]): Promise<string> {
    return (await promisify(execFile)(program, args, { cwd: this.folder, env: this.#env, timeout: 180_000, maxBuffer: 2 ** 26 })).stdout
  }
}
