import { mkdirSync, readFileSync, realpathSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { claimPlace, moveWithPlaces, releasePlace } from '../../../files/projects/places.ts'
import { stacksIn } from '../../../jobs/stacks/text.ts'

for (const release of ['before', 'during', 'never']) {
  t.test(`a job's folder that is kept has the script's files (release of its place: ${release})`, async t => {
    const folder = realpathSync(t.testdir())
    const [places, holder] = [join(folder, 'projects'), join(folder, 'job/.work')]
    const place = await claimPlace(places, '/srv/project', holder)
    mkdirSync(join(place, 'root'), { recursive: true })
    writeFileSync(join(place, 'root/model.pt'), 'weights')

    const released = release === 'never' ? undefined : releasePlace({ holder, place })
    if (release === 'before') await released
    moveWithPlaces(join(folder, 'job'), join(folder, 'kept'))
    await released
    t.equal(await claimPlace(places, '/srv/project', join(folder, 'next/.work')), place)
    t.equal(readFileSync(join(folder, 'kept/.work/files/root/model.pt'), 'utf8'), 'weights')
  })
}

t.test("a stack has the user's path of a file at a place", async t => {
  const folder = realpathSync(t.testdir())
  const place = await claimPlace(join(folder, 'projects'), '/srv/project', join(folder, 'job/.work'))
  const dump = `Thread 0x01 (most recent call first):\n  File "${join(place, 'root', '/srv/project/train.py')}", line 4 in main\n`
  t.same(stacksIn(dump, 'cpu:0'), [{ of: ['cpu:0'], frames: ['main (/srv/project/train.py:4)'] }])
})
