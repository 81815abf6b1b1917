import torch

import fedscale as fs


class Centroid(fs.Head):
    """Predict the class whose mean feature has the highest cosine similarity."""

    cohort_aware = True

    def feature_statistics(self, clients):
        classes, sums = clients.client_stats["labels"].shape[1], []
        for place in range(len(clients.ids)):
            total = torch.zeros(classes, clients.model.width, device=clients.model.device)
            for features, labels in clients.features(place):
                total = total + torch.nn.functional.one_hot(labels, classes).T.float() @ features
            sums.append(total)
        return fs.Payload({"sent.sums": torch.stack(sums)})

    def eval_parameters(self, clients):
        weight = torch.nn.functional.normalize(clients.payload["sent.sums"], dim=-1)
        return fs.Payload({"head.weight": weight, "head.bias": 0 * weight[..., 0]})
