import { boolean, group, integer, listOf, NOT_SCRIPTS, number, string, valueType } from '../../../common/options/index.ts'
import { BUILT_IN_NAMES, refuseCredentials } from '../../../datasets/locations.ts'

const location = valueType((_, text) => {
  refuseCredentials(text)
  return text
}, string().schema)

export const DATA_HELP =
  'a file, folder, glob pattern or URL (s3://, https://, hdfs://) with a table, images, sound, arrays or text, ' +
  `or one of the built-in datasets ${BUILT_IN_NAMES.join(', ')} (docs/data/data.md)`

/** The options that say how to read a dataset. Each becomes an option of the dataset's URI, so the URI alone describes the data. */
export const readingOptions = group('Data', {
  label: {
    type: listOf(string()),
    value: '<column>',
    defaultHelp: 'label or target',
    to: 'data',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: 'the column to predict; may be repeated for regression'
  },
  input: {
    type: listOf(string()),
    value: '<name=column>',
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: "the column for one of the model's inputs, or a comma-separated list; may be repeated"
  },
  testData: {
    type: location,
    value: '<uri>',
    defaultHelp: "the data's own, if it has one",
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: 'the test split'
  },
  testFraction: {
    type: number({ from: 0, to: 0.99 }),
    value: '<f>',
    to: 'data',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: 'hold out this fraction of the samples as the test split'
  },
  splitBy: {
    type: string(),
    value: '<column>',
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: 'hold out whole groups, such as patients, by this column; without --test-fraction, a fifth of the samples'
  },
  splitAfter: {
    type: string(),
    value: '<column[=value]>',
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: 'hold out the latest samples by this column, or those after the value'
  },
  augment: {
    type: string(),
    value: '<preset>',
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: 'random transforms for training images, such as cifar or imagenet (docs/data/images.md)'
  },
  tokenizer: {
    type: location,
    value: '<file>',
    to: 'data',
    appliesTo: NOT_SCRIPTS,
    help: 'a Hugging Face tokenizer.json that splits text into tokens'
  },
  // The loss needs this label too, so it is a field of the specification as well.
  ignoreLabel: {
    type: integer(-(2 ** 31), 2 ** 31 - 1),
    value: '<n>',
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'leave this label, such as 255 or -100, out of the loss and the accuracy'
  },
  skipBad: { type: boolean, to: 'data', appliesTo: NOT_SCRIPTS, help: 'skip files and samples that cannot be read, and report how many' },
  dataOption: {
    type: listOf(location),
    value: '<name=value>',
    appliesTo: NOT_SCRIPTS,
    help: "an option of the data's format (docs/data/data.md); may be repeated"
  }
})

export const dataOptions = group('Data', {
  data: {
    type: string(1, 4096),
    value: '<uri>',
    to: 'spec',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: `${DATA_HELP}; a Caffe net's default is its own data source`
  },
  ...readingOptions,
  // A run folder may come from somebody else, so it must not be able to share this node's files.
  shareData: {
    type: boolean,
    implied: false,
    to: 'spec',
    onResume: 'reset',
    appliesTo: NOT_SCRIPTS,
    help: 'serve the files of --data from this node to the other nodes (docs/data/storage.md)'
  }
})
