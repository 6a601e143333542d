"""A PyTorch loop that survives its host.

Start it on several hosts: one trains, and another takes over if that one dies.

Only the two marked lines differ from a loop without checkpoints.
"""

import torch
from torch.utils.data import DataLoader, TensorDataset

from checkpoint_store.torch import resumable  # 1

torch.manual_seed(0)
inputs = torch.randn(1000, 10)
targets = inputs.sum(dim=1, keepdim=True)
loader = DataLoader(TensorDataset(inputs, targets), batch_size=50, shuffle=True)
model = torch.nn.Linear(10, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

for epoch in resumable(range(20), "plain-loop", model=model, optimizer=optimizer):  # 2
    for batch, expected in loader:
        loss = torch.nn.functional.mse_loss(model(batch), expected)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.4f}")

# The standbys get here too, with the final weights.
print(f"final loss {torch.nn.functional.mse_loss(model(inputs), targets).item():.4f}")
