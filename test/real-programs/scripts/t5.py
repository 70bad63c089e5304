import tiny
import transformers

transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained("llama")
sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 1, "num_heads": 2}
config = transformers.T5Config(vocab_size=len(tokenizer), dropout_rate=0.0, decoder_start_token_id=0, **sizes)
model = transformers.T5ForConditionalGeneration(config)
data = [dict(tokenizer(text, text_target=text)) for text in tiny.texts()]
trainer = transformers.Seq2SeqTrainer(
    model,
    transformers.Seq2SeqTrainingArguments(**tiny.ARGUMENTS, eval_strategy="epoch", predict_with_generate=True, generation_max_length=6),
    transformers.DataCollatorForSeq2Seq(tokenizer, model),
    train_dataset=data,
    eval_dataset=data[:24],
    processing_class=tokenizer,
    compute_metrics=lambda result: {"first_word": (result.predictions[:, 1] == result.label_ids[:, 0]).mean()},
)
trainer.train()
trainer.save_model()
