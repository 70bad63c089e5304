// `mesh compare SCRIPT.py` in virtual time. compare-script-runs.test.ts has the slower cases.
import { appendFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { createProject, isClose, rowsOf } from '../../fixtures/compare/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(600_000)

t.test('a comparison of an unchanged script has the result of plain PyTorch', { skip, timeout: 600_000 }, async t => {
  const { mesh, read, reference, folder } = await createProject(t, python)
  const command = `compare train.py --strategy allreduce --strategy async-diloco --delay straggler:4 --trainers 2 --seeds 1 --no-baselines`
  const first = await mesh(`${command} --compute-ms 100 --network ideal`)
  t.equal(first.code, 0, first.output)
  t.match(first.output, /Final fit: allreduce ends at -0\.\d+.*\n.*To compare .*error.* instead, pass --score/s)
  t.match(read('runs/compare-train/report.html'), /<h2>Warnings.*async-diloco: the outer optimizer/)
  const [allreduce, asynchronous] = rowsOf(read('runs/compare-train/results.csv'))
  isClose(t, allreduce!.score, -(await reference('allreduce')), 'the score of allreduce')
  t.equal(Number(allreduce!.time_ms), 24 * 400, 'each of 24 steps waits for the straggler')
  t.equal(asynchronous!.samples, '384')
  t.ok(Number(asynchronous!.time_ms) < 24 * 200, `async-diloco takes ${asynchronous!.time_ms} ms`)
  t.equal(read('notes.txt'), 'mine', "the script's files do not change the project")

  writeFileSync(join(folder, 'plot.py'), 'import train')
  appendFileSync(join(folder, 'hf.py'), '# edited')
  const again = await mesh(`${command} --compute-ms 100 --network ideal --score error`)
  t.notMatch(again.output, 'seed 1:', 'neither another score nor a file that the script does not use repeats a run')
  t.match(read('runs/compare-train/report.html'), '<strong>Final error.</strong> allreduce ends at 0.')
  const wrong = await mesh(`${command} --compute-ms 100 --network ideal --score eror`)
  t.match(wrong, { code: 2, output: /has not logged 'eror'.*error/ })

  writeFileSync(join(folder, 'notes.txt'), 'edited')
  const edited = await mesh(`${command.replace(' --strategy async-diloco', '')} --compute-ms 100 --network ideal`)
  t.match(edited, { code: 0, output: /allreduce.*seed 1:/ }, 'a file that the script reads repeats its run')
})
