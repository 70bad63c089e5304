import t from 'tap'
import { supportedFeatures } from '../../../training/job/features.ts'
import { chooseScriptFormat } from '../../../training/job/script/submission.ts'

function choose(outdated: string[], resumed?: { scriptFormat?: number }) {
  const requires: string[] = []
  return [chooseScriptFormat({ nodesWithout: () => outdated, requires }, resumed), ...requires]
}

t.test('a new run has the newest format that the nodes of its devices can run', async t => {
  t.same(choose([]), [6, 'script:6'])
  t.same(choose(['old']), [5])
  t.ok(supportedFeatures().includes('script:6'))
})

t.test('a resumed run keeps its format', async t => {
  t.same(choose([], { scriptFormat: 5 }), [5])
  t.same(choose([], {}), [1])
  t.same(choose(['old'], { scriptFormat: 6 }), [6, 'script:6'])
})
