// starts processes
import { execFileSync } from 'node:child_process'
import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { withUpload } from '../../../cli/upload/job.ts'
import { extractArchive, REVISION_FILE, readRevision, revisionOf } from '../../../files/projects/index.ts'

t.test("a revision has Git's commit, and counts edits and new code but no results", async t => {
  const root = t.testdir({ repository: { 'my project': { 'tráin.py': '', 'config.yaml': '' }, 'other.py': '' }, run: {} })
  const project = join(root, 'repository/my project')
  const identity = ['-c', 'user.name=a', '-c', 'user.email=a@example.com', '-c', 'commit.gpgsign=false']
  const git = (...args: string[]) => String(execFileSync('git', [...identity, ...args], { cwd: join(root, 'repository') })).trim()
  const spec = { project, model: join(project, 'tráin.py'), scriptArgs: [] }
  git('init', '-q')
  git('add', '.')
  t.equal(await revisionOf(spec), undefined, 'there is no commit yet')
  git('commit', '-qm', 'first')
  const [clean, changed] = [false, true].map(hasChanges => ({ commit: git('log', '--format=%H'), hasChanges }))

  for (const path of ['model.pt', '../other.py']) writeFileSync(join(project, path), 'new')
  t.same(await revisionOf(spec), clean)
  t.same(await revisionOf({ model: `${spec.model}:build` }), clean)
  writeFileSync(join(project, 'helper.py'), '')
  t.same(await revisionOf(spec), changed)
  rmSync(join(project, 'helper.py'))
  writeFileSync(join(project, 'config.yaml'), 'lr: 1')
  t.same(await revisionOf(spec), changed)

  await extractArchive((await withUpload(spec)).upload!, join(root, 'upload'))
  t.same(await readRevision(join(root, 'upload', REVISION_FILE)), changed, 'an upload takes it along')
  writeFileSync(join(root, 'run/config.json'), JSON.stringify({ revision: clean }))
  t.same(await revisionOf({ project, model: join(root, 'run/model/train.py.json') }), clean, "a run's own code keeps its revision")
})
