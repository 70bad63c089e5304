import t from 'tap'
import { supportedFeatures } from '../../../training/job/features.ts'
import { chooseScriptFormat } from '../../../training/job/script/submission.ts'

function choose(lacking: string[], resumed?: { scriptFormat?: number }) {
  const requires: string[] = []
  return [chooseScriptFormat({ nodesWithout: feature => (lacking.includes(feature) ? ['old'] : []), requires }, resumed), ...requires]
}

t.test('a new run has the newest format that the nodes of its devices can run', async t => {
  t.same(choose([]), [7, 'script:6', 'script:7'])
  t.same(choose(['script:7']), [6, 'script:6'])
  t.same(choose(['script:6', 'script:7']), [5])
  t.ok(['script:6', 'script:7'].every(feature => supportedFeatures().includes(feature)))
})

t.test('a resumed run keeps its format', async t => {
  t.same(choose([], { scriptFormat: 5 }), [5])
  t.same(choose([], {}), [1])
  t.same(choose(['script:6', 'script:7'], { scriptFormat: 6 }), [6, 'script:6'])
})
