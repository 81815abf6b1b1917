"""Files, folders and locks on local disks and object stores."""
