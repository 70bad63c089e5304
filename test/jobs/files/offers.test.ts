import { encode } from 'cborg'
import t from 'tap'
import { readOffer } from '../../../jobs/files/offers.ts'
import { training } from '../../training/job/jobs.ts'

t.test('a bare list is an offer of version 1, and a newer offer is refused with its version', async t => {
  const files = [{ name: 'model.onnx', cid: 'c', bytes: 1 }]
  t.same(readOffer(encode(files), training), files)
  t.throws(() => readOffer(encode({ format: 2, files }), training), { message: /format version 2/ })
  t.throws(() => readOffer(encode([{ name: '../x', cid: 'c', bytes: 1 }]), training), { name: 'MalformedError' })
})
