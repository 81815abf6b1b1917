"""The methods and properties that the API reference lists. Settings and attributes are automatic.

An override is listed only with the class that introduces the member. Members that only the package
calls are left out.
"""

MEMBERS = {
    "Part": """display_name as_setting offers class_for check check_labels unused_slots
        ignored_settings search_space initial not_sent message_bytes eval_parameters finalize""",
    "Algorithm": """check_model initialize select broadcast client_update aggregate eval_model
        client_loss metrics""",
    "Attack": "relabel corrupt craft omniscient changes_updates faulty attacked",
    "Axis": "of searched choices",
    "Augment": "build",
    "Backbone": "frozen predicts_tokens learner check_data width_arguments",
    "BatchTransform": "build",
    "Client": """label_counts dataset loader optimizer train model state lr loss predict new_model
        log warn public_loader neighbours count_bytes step shared_rng""",
    "Clients": "trained active participation_weight fit features losses rng log",
    "Comparison": "to_frame to_markdown to_latex figure save",
    "Compression": "compress size default_gamma",
    "Data": "load split",
    "Devices": "device slowdown",
    "Fit": "mean_gradient",
    "Graph": "draw network",
    "Head": "from_statistics feature_statistics measure",
    "Local": "rate train receive",
    "Loss": "build",
    "Merge": "merge",
    "Metric": "measure",
    "Near": "loss sender_indices mean each choose",
    "Optimizer": "decayed init update perturb effective_steps",
    "Payload": "trained under inside only at",
    "Privacy": """clip_update sample_noise spent multiplier is_central sampling_rate sample_cohort
        default_statistics_clip""",
    "Prompts": "held selects",
    "Regime": "total steps collect_client_stats groups observer",
    "RobustMerge": "aggregate",
    "Run": "client_state server_state",
    "RunConfig": """parts ignored_settings total_steps trains personalized rng flat json_text run_id
        replace""",
    "Server": """model state lr loss predict new_model log warn public_loader client num_samples
        optimizer count_bytes step shared_rng""",
    "ServerOptimizer": "init update apply",
    "Step": "replace mixing cohort message_counts",
    "Sweep": "run table effects pareto_front figure rounds clients runs main",
    "Task": """main_measure check_data outputs output_shape targets losses padded total scores
        targets_per_sample final_scores pooled_measures extra_measures unit in_unit""",
    "To": "fromkeys",
    "Transform": "apply",
}
