// Runs the commands of docs/deploy/kubernetes.md against the cluster that kubernetes.ts describes.
import { cpSync, existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { parse, parseAllDocuments, stringify } from 'yaml'
import { invariant } from '../../common/index.ts'
import { version } from '../../jobs/version.ts'
import type { NodeStatus } from '../../node/service-types.ts'
import { root } from '../../scripts/steps.ts'
import { ended, until } from '../processes/cluster.ts'
import { Kubernetes, kubernetesUnavailable, type Pod } from './kubernetes.ts'

t.setTimeout(600_000)

const page = readFileSync(join(root, 'docs/deploy/kubernetes.md'), 'utf8')
const commands = [...page.matchAll(/(?<!-->\n\n)```sh\n(.*?)\n```/gs)].flatMap(([, block]) => block.replace(/\\\n\s*/g, '').split('\n'))
const TEMPLATE = 'helm template other deploy/helm/gradmesh'

t.test('the chart names the version of the package', async t => {
  t.match(parse(readFileSync(join(root, 'deploy/helm/gradmesh/Chart.yaml'), 'utf8')), { version, appVersion: version })
})

t.test('the commands of the page work', { skip: kubernetesUnavailable() }, async t => {
  const cluster = new Kubernetes(t)
  await cluster.start()
  const remaining = [...commands]
  /** Runs the first command of the page that contains `words` and has not run yet. */
  const next = async (words: string): Promise<string> => {
    const index = remaining.findIndex(command => command.includes(words))
    invariant(index >= 0, `a command of the page contains '${words}'`)
    return await cluster.shell(remaining.splice(index, 1)[0])
  }
  await next('helm install')
  const { data: secret } = await cluster.get('secret gradmesh')
  const [token, metricsToken] = ['http-token', 'metrics-token'].map(key => Buffer.from(secret[key], 'base64').toString())
  const url = (pod: string, path: string): string => `http://${cluster.pod(pod).host.address}:8470${path}`
  const status = async (pod = 'gradmesh-0'): Promise<NodeStatus> => JSON.parse((await cluster.request(url(pod, '/v1/status'), token)).body)
  const members = async (count: number): Promise<void> => {
    for (const pod of cluster.pods.keys()) {
      await until(
        `${pod} to see ${count} members`,
        async () => (await status(pod)).members.filter(m => m.state === 'alive').length === count
      )
    }
  }
  const scale = async (count: number): Promise<void> => {
    await cluster.shell(`kubectl scale statefulset gradmesh --replicas ${count}`)
    await cluster.reconcile(count)
    cluster.publish('gradmesh')
    await members(count)
  }
  const trainers = (count: number) => until(`${count} trainers`, async () => (await status()).jobs[0]?.members.length === count, 240_000)
  const exitCodes = (pods: Pod[]) => Promise.all(pods.map(pod => ended(pod.process).then(() => pod.process.exitCode)))

  await t.test('nodes that start before their name resolves form one mesh', async t => {
    await cluster.reconcile(2)
    const first = cluster.pod('gradmesh-0')
    t.match(first.output(), /the name gradmesh\.training\.svc does not resolve/)
    t.same([await cluster.probe(first, 'startup'), await cluster.probe(first, 'liveness')], [200, 200])
    cluster.publish('gradmesh')
    await members(2)
    t.match(await next('mesh status'), /gradmesh-1/)
    t.notMatch(first.output(), token, 'the token is not in the log')
    const named = await cluster.request(url('gradmesh-0', '/v1/server'), token, ['--header', 'Host: gradmesh-0.gradmesh:8470'])
    t.equal(named.status, 200, "clients may use the pod's name")
    t.match(await cluster.request(url('gradmesh-1', '/metrics'), metricsToken), { status: 200, body: /^gradmesh_/m })
    t.equal((await cluster.request(url('gradmesh-1', '/v1/status'), metricsToken)).status, 401)
  })

  await t.test('a job follows kubectl scale, and its results can be copied', async t => {
    await scale(2)
    cluster.setBatchTime(500)
    await next('mesh train')
    await trainers(2)
    await next('--replicas 3')
    await cluster.reconcile(3)
    cluster.publish('gradmesh')
    await trainers(3)
    t.match(await next('mesh jobs'), /demo/)

    await next('--replicas 1')
    await until('one Pod object', async () => (await cluster.get('pods')).items.length === 1)
    const probes = await cluster.keepProbing(cluster.pod('gradmesh-1'))
    t.same(await exitCodes(await cluster.reconcile(1)), [0, 0])
    t.match(probes(), /readyz 503.*healthz 200/s, 'a draining node is alive but not ready')
    cluster.publish('gradmesh')
    await trainers(1)

    cluster.setBatchTime(0)
    await next('mesh logs')
    await next('mesh fetch')
    await next('kubectl cp')
    t.ok(existsSync(join(cluster.folder, 'demo/model.onnx')))
    const trained = cluster.shell('kubectl exec gradmesh-0 -- mesh train --model mlp --data digits --steps 5')
    await t.resolves(trained, 'the last node trains a new job without the nodes that were removed')
  })

  await t.test('pods that come back at other addresses keep their identities', async t => {
    await scale(1)
    const { peer, jobs } = await status()
    await cluster.shell('kubectl scale statefulset gradmesh --replicas 0')
    t.same(await exitCodes(await cluster.reconcile(0)), [0])
    await scale(2)
    t.equal((await status()).peer, peer)
    await until('gradmesh-1 to know all jobs', async () => (await status('gradmesh-1')).jobs.length === jobs.length)
    for (const pod of cluster.pods.values()) pod.process.kill('SIGKILL')
  })

  await t.test('the API server accepts the other values, and Helm refuses wrong ones', async t => {
    await next('mesh key new')
    await next('kubectl create secret')
    writeFileSync(join(cluster.folder, 'gpu.yaml'), /```yaml\n(.*?)```/s.exec(page)?.[1] ?? '')
    const others = 'existingSecret=mesh-secrets,initialReplicas=null,persistence.enabled=false,hostNetwork=true,ipFamily=IPv6'
    const policy = 'networkPolicy.enabled=true,networkPolicy.httpFrom[0].podSelector.matchLabels.app=notebook'
    const apply = 'kubectl apply --dry-run=server -o json -f -'
    const { items } = JSON.parse(await cluster.shell(`${TEMPLATE} --values gpu.yaml --set '${others},${policy}' | ${apply}`))
    t.same(items.map(item => item.kind).sort(), ['NetworkPolicy', 'PodDisruptionBudget', 'Service', 'StatefulSet'])
    const [{ args, resources }] = items.find(item => item.kind === 'StatefulSet').spec.template.spec.containers
    t.same(resources.limits, { cpu: '32', memory: '128Gi', 'nvidia.com/gpu': '4', 'rdma/hca_shared_devices_a': '1' })
    for (const arg of ['--gpus=4', '--label=gpu=h200', '--listen=/ip6/::/tcp/4001']) t.ok(args.includes(arg), arg)

    const rendered = parseAllDocuments(await cluster.shell(`${TEMPLATE} --set image.repository=x,podMonitor.enabled=true`))
    const monitor = rendered.map(document => document.toJS()).find(object => object.kind === 'PodMonitor')
    t.same(monitor.spec.podMetricsEndpoints[0].authorization.credentials, { name: 'other-gradmesh', key: 'metrics-token' })

    const scaled = JSON.parse(await cluster.shell(`${TEMPLATE} --values gpu.yaml --set autoscaling.enabled=true | ${apply}`)).items
    t.match(scaled.find(item => item.kind === 'HorizontalPodAutoscaler').spec, {
      metrics: [{ object: { metric: { name: 'gradmesh_wanted_devices' }, target: { averageValue: '4' } } }],
      behavior: { scaleDown: { policies: [{ type: 'Pods', value: 1 }] } }
    })
    t.ok(scaled.find(item => item.kind === 'StatefulSet').spec.template.spec.containers[0].args.includes('--hand-over'))

    await cluster.shell('helm lint --strict deploy/helm/gradmesh --set image.repository=x')
    await t.rejects(cluster.shell(TEMPLATE), /set image\.repository/)
    await t.rejects(cluster.shell(`${TEMPLATE} --set image.repository=x,gpu.cont=4`), /cont'? (is )?not allowed/)
    await t.rejects(cluster.shell(`${TEMPLATE} --set 'image.repository=x,resources.limits.nvidia\\.com/gpu=1'`), /set gpu\.count instead/)
  })

  await t.test(
    'autoscaling has no tolerance, no budget, and time for a handover, also after an upgrade from a chart without it',
    async t => {
      const chart = join(cluster.folder, 'earlier')
      cpSync(join(root, 'deploy/helm/gradmesh'), chart, { recursive: true })
      const { autoscaling, ...values } = parse(readFileSync(join(chart, 'values.yaml'), 'utf8'))
      writeFileSync(join(chart, 'values.yaml'), stringify(values))
      await cluster.shell('helm install old earlier --set image.repository=x,initialReplicas=0,existingSecret=unused')
      const upgrade = async (settings: string) => {
        await cluster.shell(`helm upgrade old deploy/helm/gradmesh --reuse-values --set ${settings}`)
        const { items } = await cluster.get('hpa,pdb,statefulset --selector app.kubernetes.io/instance=old')
        const specs = Object.fromEntries(items.map(({ kind, spec }) => [kind, spec]))
        const grace = specs.StatefulSet.template.spec.terminationGracePeriodSeconds
        return { ...specs.HorizontalPodAutoscaler, grace, hasBudget: 'PodDisruptionBudget' in specs }
      }
      t.same(await upgrade('shmSize=2Gi'), { grace: 60, hasBudget: true })
      const { minReplicas, maxReplicas, idleSeconds, handOverSeconds: grace } = autoscaling
      const scaleDown = { stabilizationWindowSeconds: idleSeconds, policies: [{ periodSeconds: grace + 15 }] }
      const behavior = { scaleUp: { tolerance: '0' }, scaleDown }
      t.hasStrict(await upgrade('autoscaling.enabled=true'), { minReplicas, maxReplicas, behavior, grace, hasBudget: false })
      t.hasStrict(await upgrade('autoscaling.idleSeconds=0,terminationGracePeriodSeconds=900,podDisruptionBudget.withAutoscaling=true'), {
        behavior: { scaleDown: { stabilizationWindowSeconds: 0 } },
        grace: 900,
        hasBudget: true
      })
      await cluster.shell('helm uninstall old')
      t.notMatch(await cluster.shell(`${TEMPLATE} --kube-version 1.32.0 --set image.repository=x,autoscaling.enabled=true`), 'tolerance')
    }
  )

  await t.test('an upgrade keeps the key and the number of replicas', async t => {
    await cluster.shell('kubectl scale statefulset gradmesh --replicas 3')
    await until('a third claim', async () => (await cluster.get('pvc')).items.length === 3)
    await next('helm upgrade')
    const { replicas, template } = (await cluster.get('statefulset gradmesh')).spec
    t.same([replicas, template.spec.containers[0].resources.limits.memory], [3, '16Gi'])
    await next('helm uninstall')
    t.same((await cluster.get('secret gradmesh')).data, secret)
    t.match(await next('kubectl delete'), /secret "gradmesh" deleted.*"state-gradmesh-2" deleted/s)
  })

  await t.test('every command of the page has run', async t => t.same(remaining, []))
})
