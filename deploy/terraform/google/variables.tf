variable "name" {
  description = "The name of the machine and of what belongs to it."
  type        = string
}

variable "region" {
  description = "The daemon's region, as in its certificate."
  type        = string
}

variable "cluster" {
  description = "What all daemons share; ../node has its type."
  type        = any
}

variable "zone" {
  description = "Google's zone, such as europe-west1-b."
  type        = string
}

variable "subnetwork" {
  description = "The name of a subnetwork in that zone's region."
  type        = string
}

variable "machine_type" {
  description = "An x86-64 machine type."
  type        = string
  default     = "n2-standard-2"
}

variable "disk_gb" {
  description = "The disk's size: more than twice store.disk_bytes, and room for the system."
  type        = number
  default     = 64
}

variable "public_url" {
  description = "Where clients reach this daemon's API, such as https://eu.example.net:8080. /v1/regions lists it."
  type        = string
  default     = ""
}
