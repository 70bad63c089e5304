import { globSync } from 'node:fs'
import t from 'tap'
import { networkUnavailable } from '../../../hosts/index.ts'
import { distance, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'
import { PAUSE_FILE, remoteUser } from '../../support/remote-user.ts'

const { path: python, skip: noPython } = findPython(
  'torch',
  'transformers',
  'accelerate',
  'pytorch_lightning',
  'trl',
  'sentence_transformers'
)
const skip = noPython || networkUnavailable()
const TIMEOUT_MS = 600_000
const FRAMEWORKS = ['hugging_face', 'lightning', 'accelerate', 'grpo', 'sentences']
t.setTimeout(FRAMEWORKS.length * TIMEOUT_MS)

const filesIn = (project: string) => globSync('out/**', { cwd: project }).sort()

for (const framework of FRAMEWORKS) {
  t.test(`${framework} survives the main trainer's node, and ends with the stock weights, best model and files`, { skip }, async t => {
    t.setTimeout(TIMEOUT_MS)
    const files = { 'train.py': script('frameworks.py') }
    const { project, start, resume } = await remoteUser(t, { python, files })
    const job = await start('train', 'train.py', '--out', 'runs/a', '--', framework, '--pause-while', PAUSE_FILE)
    const main = await job.hostThatPrinted(/the main trainer pauses/)
    main.powerOff()
    resume()
    const { code, text } = await job.ended
    t.equal(code, 0, text)
    t.notMatch(JSON.stringify(job.watch.events), 'resynchronized')

    const stock = await runAlone(python, t.testdir(), [script('frameworks.py'), framework, '--stock'])
    t.ok(filesIn(stock).length > 3)
    t.same(filesIn(project), filesIn(stock))
    const difference = distance(project, stock)
    t.ok(difference < 1e-5, `the difference is ${difference}`)
  })
}
