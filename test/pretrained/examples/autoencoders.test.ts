// Trains both autoencoders on Fashion-MNIST with the guide's commands, and compares them with methods that need no network.
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { findPython } from '../../interop/support/programs.ts'
import { Guide, timeout } from './guide.ts'

const IMAGES = '/usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz'
const python = findPython('torch', 'PIL', 'safetensors')
const skip = python.skip || (!existsSync(IMAGES) && 'install the Debian package dataset-fashion-mnist')
t.setTimeout(timeout)

t.test('the autoencoders remove noise and draw new images', { skip, timeout }, async t => {
  const guide = new Guide(t, python.path)
  guide.follow('Autoencoders')
  const scores = guide.score('score_autoencoders.py')
  t.comment(JSON.stringify(scores))
  t.ok(scores.denoised < Math.min(scores.noisy, scores.meanImage) / 3, 'restored images beat the noisy ones and the mean image')
  t.ok(scores.denoised < scores.blurred / 2, 'they beat a blur')
  t.ok(scores.reconstructed < scores.meanImage / 3, 'reconstructions beat the mean image')
  t.ok(scores.nats < 0.7 * scores.meanImageNats, 'the bound on the likelihood beats that of independent pixels')
  t.ok(scores.nearestSample < 1.25 * scores.nearestTrainingImage, 'samples cover the test images about as well as real images do')
  t.strictSame(scores.pictures, Array(2).fill([12 * 28, 3 * 28]))
})

t.test('a file that is cut short is refused', { skip, timeout }, async t => {
  const guide = new Guide(t, python.path)
  writeFileSync(join(guide.folder, 'train-images-idx3-ubyte.gz'), readFileSync(IMAGES).subarray(0, 10_000))
  guide.refuses(t, 'autoencoder.py', 'denoising .', /cannot read the images in \.: Compressed file ended/)
})
