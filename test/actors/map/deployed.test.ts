// starts processes
import t from 'tap'
import { deployedMaps } from './deployed.ts'

t.setTimeout(240_000)
await deployedMaps(t, { 'plain actors': '' })
