import { utimesSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { fileValueOf, parseFileMetric, printedNamesIn, printedValueOf } from '../../../training/torchrun/score.ts'

t.test('a printed value is the number after its whole name', async t => {
  const cases: [name: string, line: string, value: number | undefined][] = [
    ['val_loss', 'rate 0.1 val_loss 0.25', 0.25],
    ['val_loss', "{'val_loss': '1e-05', 'epoch': 2}", 1e-5],
    ['val_loss', '\x1b[32mval_loss\x1b[0m=tensor(-.5, grad_fn=<Mean>)', -0.5],
    ['val_loss', 'val_loss: np.float64(2.5), val_loss = 3', 3],
    ['val loss', 'step 9: train loss 1.5, val loss 1.75', 1.75],
    ['acc@1', 'acc@1 71.5% acc@5 90.1%', 71.5],
    ['ppl', 'ppl 1,234.5, step 3', 1234.5],
    ['loss', 'loss nan', Number.NaN],
    ['loss', 'loss -inf', Number.NEGATIVE_INFINITY],
    ['loss', 'val_loss 1 val/loss 2 loss_scale 3 loss2 4 loss info', undefined]
  ]
  for (const [name, line, value] of cases) t.ok(Object.is(printedValueOf(name)(line), value), line)
  t.same(printedNamesIn('epoch 3: val/loss=0.5 is the best'), ['epoch', 'val/loss'])
})

t.test("a file's key has its last value in the newest file that the script has written", async t => {
  const files = {
    'a.json': '{"note": "NaN", "val": {"loss": [3, 2]}, "top.1": 7, "history": [{"fit": 1}, {"fit": 4}, {}], "bad": NaN}',
    'b.json': '{"val": {"loss": 5}}',
    'log.jsonl': '{"loss": 2}\n{"loss": 1}\n{"other": 0}\n{"loss"',
    'log.csv': 'name,loss\r\n"a,b",2\r\n"c,d",1.5\r\ne,\r\n',
    'samples.csv': '\ufeff"step",text,loss,accuracy\n1,one,2,0.25\n2,"two ""long""\nlines",1,0.5',
    'lines.json': '{"loss": 2}\n{"loss": 1}\n'
  }
  const folder = t.testdir(files)
  for (const name of ['a.json', 'lines.json']) utimesSync(join(folder, name), 1, 1)
  const read = (metric: string, written = Object.keys(files)) => fileValueOf(parseFileMetric(metric)!, folder, written)
  const wanted = {
    './a.json:val.loss': 2,
    'a.json:top.1': 7,
    'a.json:history.fit': 4,
    '*.json:val.loss': 5,
    'log.jsonl:loss': 1,
    'log.csv:loss': 1.5,
    'samples.csv:loss': 1,
    'samples.csv:step': 2,
    'lines.json:loss': 1
  }
  for (const [metric, value] of Object.entries(wanted)) t.equal(read(metric), value, metric)
  t.ok(Number.isNaN(read('a.json:bad')))
  for (const metric of ['a.json:val', 'a.json:constructor', 'log.csv:name', 'c.json:loss']) t.equal(read(metric), undefined, metric)
  t.equal(read('b.json:val.loss', ['a.json']), undefined, 'a file that has only travelled with the project')
  t.equal(parseFileMetric('val:loss'), undefined)
})
