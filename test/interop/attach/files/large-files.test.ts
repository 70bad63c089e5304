import { globSync, readFileSync, writeFileSync } from 'node:fs'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 300_000 }
t.setTimeout(options.timeout)

const TORN = `import json, os, pathlib, signal, time
last, whole = pathlib.Path("last.pt"), bytes(range(256)) * 40_000
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    assert last.read_bytes() == whole
elif os.environ["RANK"] == "0":
    last.write_bytes(whole)
    journal = pathlib.Path(json.loads(os.environ["GRADMESH_WRITES"])["journal"])
    job = journal.parent.with_suffix(".holder").readlink().parent
    while not any(job.glob("snapshots/*.object")):
        time.sleep(0.1)
    time.sleep(2)
    last.open("wb", buffering=0).write(b"\\0torn")
    os.kill(os.getpid(), signal.SIGKILL)
`

t.test('large files are objects of snapshots', { ...options }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [submitter] = await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': new URL('../../fixtures/attach/rotates_checkpoints.py', import.meta.url), 'other/torn.py': TORN })

  const command = a.start('mesh train train.py --trainers 2 --out run', { cwd: 'project' })
  await command.waitFor(/the script may be stopped/)
  const [{ job }] = await submitter.client.jobs()
  await a.output(`mesh stop ${job}`)
  t.notMatch((await command.ended).text, /AssertionError|warning: .*(file|\.pt|\.log)/)
  t.same(globSync('*.pt', { cwd: a.path('project') }).sort(), ['3.pt', '4.pt'])
  const check = 'import random; print(all(open(f"{i}.pt", "rb").read() == random.Random(i).randbytes(9_000_000) for i in (3, 4)))'
  t.match(await a.output([python, '-c', check], { cwd: 'project' }), 'True')
  const { step } = await submitter.client.job(job)
  t.equal(a.read('project/train.log'), Array.from({ length: step }, (_, i) => `${i + 1}\n`).join(''), 'a stop loses no line of a log')

  t.match(await a.output('mesh run torn.py --nnodes 2 --max-restarts 1', { cwd: 'other' }), /restart 1 of 1/)
  t.equal(readFileSync(a.path('other/last.pt')).length, 10_240_000, 'a torn write has not reached the object')
})

t.test(
  "the submitter frees its node's copy of large results, which a resume does not send again and a fetch restores",
  options,
  async t => {
    const network = new Network(t, { python })
    const [a, b] = ['a', 'b'].map(name => network.addHost(name))
    const [submitter, other] = await startMesh([a, b], ['--python'])
    a.write({ 'project/train.py': new URL('../../fixtures/attach/large_results.py', import.meta.url) })
    const largeFiles = () => globSync('jobs/*/{snapshots/*.object,checkpoints/*/state.safetensors}', { cwd: submitter.stateDir })
    await a.output('mesh train train.py --trainers 1 --keep-checkpoints 1 --out runs/a -- 3', { cwd: 'project' })
    const [{ job }] = await submitter.client.jobs()
    t.equal(a.read('project/runs/a/metrics.jsonl').match(/"type":"checkpoint"/g)!.length, 3)
    t.same(globSync('*', { cwd: a.path('project/runs/a/checkpoints') }).map(Number), [12])
    const expected = readFileSync(a.path('project/large.bin'))
    await until('the node to free its copy', () => largeFiles().length === 0, 120_000)

    const { received } = b.traffic()
    // A result in a project of this size would also travel with that.
    await a.output('rm large.bin && cp -a runs/a runs/b && mesh train train.py --resume runs/b -- 4', { cwd: 'project' })
    await until('the replica', () => globSync('jobs/*/snapshots/*.object', { cwd: other.stateDir }).length === 2)
    const sent = b.traffic().received - received
    t.ok(sent < expected.length, `the other node has linked its copy from the first job, and received ${sent} bytes`)

    await b.output('mesh leave')
    await other.command.ended
    writeFileSync(a.path('project/runs/a/project-files/large.bin'), 'edited')
    await a.output(`mesh fetch ${job} --out runs/a`, { cwd: 'project' })
    t.ok(readFileSync(a.path('project/runs/a/project-files/large.bin')).equals(expected), 'the other node has handed it back')
  }
)
