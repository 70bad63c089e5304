// Downloads whisper-tiny from Hugging Face by name, and fine-tunes it on Asterisk's prompts with the guide's commands.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { findPython } from '../../interop/support/programs.ts'
import { Guide, timeout } from './guide.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'soundfile', 'soxr', 'jiwer')
t.setTimeout(timeout)

t.test('fine-tuning on two trainers lowers the word error rate, and transformers loads the model', { skip, timeout }, async t => {
  const guide = new Guide(t, python)
  const printed = guide.follow('Fine-tuning Whisper')
  t.match(printed, /Please enter your new password followed by the pound key/, 'the pipeline transcribes a clip')

  const { word_error_rate: rates, clips } = JSON.parse(readFileSync(join(guide.folder, 'runs/whisper/output/report.json'), 'utf8'))
  t.comment(`${JSON.stringify(rates)} on ${clips.length} clips`)
  t.ok(clips.length >= 40)
  t.ok(rates.before < 0.25, 'the original model is given a fair test')
  t.ok(rates.after < rates.before)

  const again = guide.score('transcribe_again.py')
  t.comment(JSON.stringify(again.loss))
  // The order of the clips moves the word error rate by a third, but the loss by 3 %. A plain PyTorch loop lowers it from 0.355 to 0.17.
  t.ok(again.loss.after < 0.52 * again.loss.before, 'the loss on the held-out clips falls as far as in a plain loop')
  t.equal(again.pipeline.length, 4)
  t.strictSame(again.pipeline, again.reported, 'the original and the saved model give the reported transcripts')
})

t.test('a damaged clip and a missing transcript are refused', { skip, timeout }, async t => {
  const guide = new Guide(t, python)
  mkdirSync(join(guide.folder, 'clips'))
  writeFileSync(join(guide.folder, 'clips/a.wav'), 'RIFF')
  guide.refuses(t, 'fine_tune_whisper.py', 'clips', /cannot read clips\/a\.wav with its transcript: .*No such file.*a\.txt/)
  writeFileSync(join(guide.folder, 'clips/a.txt'), 'Hello.')
  guide.refuses(t, 'fine_tune_whisper.py', 'clips', /cannot read clips\/a\.wav with its transcript: .*Format not recognised/)
})
