"""Lightning with a plain loader, a validation, and a scheduler that depends on it."""

import os

import lightning
import torch
from recording import ACCUMULATE, BATCH, EPOCHS, LOADER, SAVE_STEPS, Model, Samples, record, record_weights, seed


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        data = Samples()
        return (data[index] for index in torch.randperm(len(data)).tolist())


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = Model()

    def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        loss = self.model(**batch)["loss"]
        record("step", self.global_step + 1, self.current_epoch, loss.item())
        return loss

    def validation_step(self, batch: dict[str, torch.Tensor]) -> None:
        record("validation", self.global_step, self.model(**batch)["loss"].item())
        self.log("plateau", 1.0, batch_size=1)

    def configure_optimizers(self) -> dict[str, object]:
        optimizer = torch.optim.Adam(self.parameters())
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return {"optimizer": optimizer} | ({} if "BY_EPOCH" in os.environ else {"lr_scheduler": scheduler, "monitor": "plateau"})


seed()
module, nodes = Module(), int(os.environ.get("WORLD_SIZE", "1"))
saver = lightning.pytorch.callbacks.ModelCheckpoint("out", save_last=True, every_n_train_steps=None if "BY_EPOCH" in os.environ else SAVE_STEPS)
trainer = lightning.Trainer(
    accelerator="cpu",
    num_nodes=nodes,
    strategy="ddp" if nodes > 1 else "auto",
    max_epochs=EPOCHS,
    accumulate_grad_batches=ACCUMULATE,
    val_check_interval=float(os.environ.get("VALIDATE", "1")),
    callbacks=[saver],
    logger=False,
    enable_progress_bar=False,
    num_sanity_val_steps=0,
)
loader = torch.utils.data.DataLoader
batches = loader(Stream(), BATCH) if "STREAM" in os.environ else loader(Samples(), BATCH, shuffle=True, **LOADER)
trainer.fit(module, batches, loader(Samples(8), 8), ckpt_path="last")
record_weights(module)
